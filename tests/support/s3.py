"""A store with the protocol of S3 on loopback."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

SECRET = "sEcReT/of+nobody"


@contextmanager
def moto_s3() -> Iterator[dict[str, str]]:
    """Sets and yields the environment in which clients find only this store, with the empty bucket "bucket"."""
    from moto.core.base_backend import BackendDict
    from moto.server import ThreadedMotoServer
    from s3fs import S3FileSystem

    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    environment = {
        **dict.fromkeys(("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"), f"http://{host}:{port}"),
        **dict.fromkeys(("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"), os.devnull),
        "AWS_ACCESS_KEY_ID": "nobody",
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "no_proxy": host,
    }
    try:
        with pytest.MonkeyPatch.context() as patch:
            for name, value in environment.items():
                patch.setenv(name, value)
            patch.setattr(S3FileSystem, "cachable", False)  # a client keeps its endpoint
            S3FileSystem().mkdir("bucket")
            yield environment
    finally:
        server.stop()
        BackendDict.reset()
