"""Which tests `make test`, `make test-stories`, `make test-features` and `make test-all` run, and how."""
