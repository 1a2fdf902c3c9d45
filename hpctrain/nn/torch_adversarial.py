"""`hpctrain.nn.adversarial` in torch. Imported only if torch is used."""

from __future__ import annotations

import torch


class Adversarial(torch.nn.Module):
    """A generator, a discriminator and a classifier; see `hpctrain.nn.adversarial`."""

    def __init__(
        self,
        generator: torch.nn.Sequential,
        discriminator: torch.nn.Sequential,
        classifier: torch.nn.Sequential,
        num_classes: int,
    ) -> None:
        super().__init__()
        self.generator, self.discriminator, self.classifier = generator, discriminator, classifier
        self._num_classes = num_classes

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """From samples with their classes, (n, size + num_classes), to (n, 3 + 2 * num_classes)."""
        real, classes = x[:, : -self._num_classes], x[:, -self._num_classes :]
        drawn = self.generator(classes)
        with torch.no_grad():
            judged = self.classifier(drawn)
        scores = self.discriminator(x), self.discriminator(torch.cat([drawn.detach(), classes], 1))
        weights = [weight for weight in self.discriminator.parameters() if weight.requires_grad]
        for weight in weights:  # the generator's gradient passes through them without changing theirs
            weight.requires_grad_(False)
        for_generator = self.discriminator(torch.cat([drawn, classes], 1))
        for weight in weights:
            weight.requires_grad_(True)
        return torch.cat([*scores, for_generator, self.classifier(real), judged], 1)
