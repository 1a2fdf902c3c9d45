"""The table of evidence covers the manual."""

import re

# These pages describe no feature, or only a part of one.
WITHOUT_EVIDENCE = (
    "architecture compatibility evidence index install metrics optimizers pitfalls runs samplers silent_errors "
    "troubleshooting tuning_tasks tutorial"
)


def test_the_table_of_evidence_has_every_feature(repository):
    page = (repository / "docs/evidence.md").read_text()
    _, _, *rows = (line.split(" | ") for line in page.splitlines() if line.startswith("| "))
    assert {row[1] for row in rows} == {"real", "emulated", "read"}
    pages = {path.stem for path in repository.glob("docs/*.md")}
    assert pages - {*re.findall(r"\]\((\w+)\.md", page)} == {*WITHOUT_EVIDENCE.split()}
