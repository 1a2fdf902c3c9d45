from operator import attrgetter

import pytest

from hpctrain.train.tasks.torch_worker_copies import WorkerCopies


class Configuration:
    def __init__(self):
        self.scale, self.num_steps = 1.0, 0

    def __getitem__(self, name):
        return self.__getattribute__(name)


class Plain:
    def __init__(self):
        self.scale, self.num_steps = 1.0, 0


def by_key():
    configuration, key = Configuration(), "scale"
    return configuration, lambda: configuration[key]


def by_getter():
    configuration, get = Plain(), attrgetter("scale")
    return configuration, lambda: get(configuration)


def by_format():
    configuration = Plain()
    return configuration, lambda: "folder-{0.scale}".format(configuration)  # noqa: UP030, UP032


@pytest.mark.parametrize("make", [by_key, by_getter, by_format])
def test_an_attribute_counts_although_no_code_names_it(make):
    configuration, transform = make()
    copies = WorkerCopies(transform)
    assert [copies.have_changed(), copies.have_changed()] == [False, False]
    configuration.scale = 0.5
    assert copies.have_changed()


def test_an_attribute_that_is_not_used_does_not_count():
    configuration = Plain()
    copies = WorkerCopies(lambda: configuration.scale)
    copies.have_changed()
    configuration.num_steps += 1
    assert not copies.have_changed()
