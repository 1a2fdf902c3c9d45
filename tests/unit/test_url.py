from __future__ import annotations

import pytest

from hpctrain.base.url import is_url, secret_words, without_credentials


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("s3://bucket/year=2024/a.csv", "s3://bucket/year=2024/a.csv"),
        ("abfs://container@account.dfs.core.windows.net/a", "abfs://container@account.dfs.core.windows.net/a"),
        ("hdfs://node:8020/a@b", "hdfs://node:8020/a@b"),
        ("webhdfs://me:secret@node:9870/a", "webhdfs://***@node:9870/a"),
        ("s3://KEY:sec/ret+@bucket/a", "s3://***@bucket/a"),
        ("https://secret@host/a", "https://***@host/a"),
        ("https://me:se@cret@host/a", "https://***@host/a"),
        ("zip://a.csv::https://host/a.zip?sig=secret", "zip://a.csv::https://host/a.zip?***"),
        ("filecache::https://host/a?sig=secret::x", "filecache::https://host/a?***::x"),
        ('override "data.path=ftp://me:secret@host/a": no', 'override "data.path=ftp://***@host/a": no'),
        ('Invalid bucket name "KEY:secret@bucket"', 'Invalid bucket name "***@bucket"'),
        ("at 12:30, in a/b, by me@home", "at 12:30, in a/b, by me@home"),
    ],
)
def test_credentials_are_not_shown(url: str, shown: str) -> None:
    assert without_credentials(url) == shown


def test_words_of_credentials() -> None:
    assert {*secret_words("s3://KEY:sec/ret+more@bucket/all.zip")} == {"KEY", "sec", "ret", "more"}
    assert {*secret_words("https://host/file?sig=secret%2Fone&expires=2030")} == {"secret", "2Fone", "2030"}
    assert not secret_words("s3://bucket/year=2024/a.csv")


def test_what_a_url_is() -> None:
    assert all(map(is_url, ["s3://a", "zip::a.zip"]))
    assert not any(map(is_url, ["/a/b.csv", "C:/a", ""]))
