import pytest

from hpctrain.data.sources.files import list_folder
from hpctrain.errors import DataError


@pytest.mark.parametrize("name", ["fox", "year=2024", "v1.2"])
def test_a_broken_link_that_may_be_a_folder_is_refused(tmp_path, name):
    (tmp_path / name).symlink_to("/not/mounted")
    with pytest.raises(DataError, match=f"{name} is a link to /not/mounted, which does not exist here"):
        list_folder(tmp_path)


def test_a_broken_link_to_a_file_is_left_to_its_reader(tmp_path):
    (tmp_path / "README.md").symlink_to("/not/mounted")
    (tmp_path / ".#lock").symlink_to("/not/mounted")
    assert list_folder(tmp_path).files == [tmp_path / "README.md"]
