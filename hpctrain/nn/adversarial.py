"""A generative adversarial network: one model generates samples, another distinguishes them from real ones."""

from __future__ import annotations

from collections.abc import Iterator

from hpctrain.nn.dropout import Dropout
from hpctrain.nn.module import Array, ArrayModule, Module, Parameter, Saved
from hpctrain.nn.sequential import Sequential


class Adversarial(Module):
    """A generator and a discriminator, both conditioned on the class, and a classifier that evaluates generated
    samples.

    Goodfellow et al. 2014, "Generative adversarial nets", and Mirza and Osindero 2014, "Conditional generative
    adversarial nets". Each output is used for the gradient of one model, so one backward pass trains all three: the
    generator's gradient passes through the discriminator without changing its weights. The classifier is trained on
    real samples, and the generator gets no gradient from it: so its accuracy on generated samples measures the
    generator.

    Args:
        xp: numpy or cupy.
        generator: from classes, (n, num_classes) of 0 and 1, to samples (n, size).
        discriminator: from samples with their classes, (n, size + num_classes), to scores (n, 1), high for real ones.
        classifier: from samples to the scores of classes, (n, num_classes).
        num_classes: number of classes.
    """

    def __init__(
        self,
        xp: ArrayModule,
        generator: Sequential,
        discriminator: Sequential,
        classifier: Sequential,
        num_classes: int,
    ) -> None:
        super().__init__()
        self._xp, self._num_classes = xp, num_classes
        self._models = {"generator": generator, "discriminator": discriminator, "classifier": classifier}

    @property
    def generator(self) -> Sequential:
        """The model that generates samples."""
        return self._models["generator"]

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """The parameters of the three models, with the prefixes "generator.", "discriminator." and "classifier."."""
        return [(f"{name}.{own}", its) for name, model in self._models.items() for own, its in model.named_parameters()]

    def modules(self) -> Iterator[Module]:
        """This module, and all modules of the three models.

        Those of the discriminator appear twice, because it is computed for real and for generated samples.
        """
        yield self
        for model in (*self._models.values(), self._models["discriminator"]):
            yield from model.modules()

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From samples with their classes, (n, size + num_classes), to (n, 3 + 2 * num_classes).

        These are the scores of the real samples, the scores of the generated ones, once for the discriminator and once
        for the generator, and the class scores of real and generated ones.
        """
        concatenate, (generator, discriminator, classifier) = self._xp.concatenate, self._models.values()
        real, classes = x[:, : -self._num_classes], x[:, -self._num_classes :]
        drawn, of_generator = generator.forward_pass(classes)
        score, of_real = discriminator.forward_pass(x)
        for layer in discriminator.modules():
            if isinstance(layer, Dropout):
                layer.num_calls = 0  # a real and a generated sample share their masks, as in the model for torch
        score_of_drawn, of_drawn = discriminator.forward_pass(concatenate([drawn, classes], axis=1))
        judged, of_classifier = classifier.forward_pass(real)
        scores = [score, score_of_drawn, score_of_drawn, judged, classifier.forward_pass(drawn)[0]]
        return concatenate(scores, axis=1), (of_generator, of_real, of_drawn, of_classifier)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[None, Saved]:
        generator, discriminator, classifier = self._models.values()
        of_generator, of_real, of_drawn, of_classifier = saved
        by_drawn, _ = discriminator.backward_input(gradient[:, 2:3], of_drawn)
        assert by_drawn is not None
        passes = (
            (generator, by_drawn[:, : -self._num_classes], of_generator),
            (discriminator, gradient[:, :1], of_real),
            (discriminator, gradient[:, 1:2], of_drawn),
            (classifier, gradient[:, 3 : 3 + self._num_classes], of_classifier),
        )
        return None, [(model, model.backward_input(its, of_pass)[1]) for model, its, of_pass in passes]

    def _backward_weight(self, kept: Saved) -> None:
        for model, its in kept:
            model.backward_weight(its)
