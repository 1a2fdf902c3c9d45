"""Hooks of MkDocs."""

import json
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

# A page that is opened from a folder may neither fetch a file nor start a worker from one, and the search does both.
# It may load scripts, and start a worker from a text. The search is the only worker of the theme.
SEARCH_FROM_FOLDER = """\
if (location.protocol === "file:") {
  const source = new Blob([%s], { type: "text/javascript" });
  window.Worker = class extends Worker {
    constructor() { super(URL.createObjectURL(source)); }
  };
}
"""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Make a page of the changelog. It lies beside docs/, so its links to the manual begin with that folder."""
    changelog = Path(config.config_file_path).with_name("CHANGELOG.md").read_text(encoding="utf-8")
    files.append(File.generated(config, "changelog.md", content=changelog.replace("](docs/", "](")))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Words after the language of a block, such as "runnable", are for tests. MkDocs would not see a block."""
    return re.sub(r"^( *```\w+) .*$", r"\1", markdown, flags=re.MULTILINE)


def on_post_build(config: MkDocsConfig) -> None:
    """Write the search's index and worker as scripts. The theme's plugin `offline` would load a shim from a CDN."""
    site = Path(config.site_dir)
    index = (site / "search/search_index.json").read_text(encoding="utf-8")
    (site / "search/search_index.js").write_text(f"var __index = {index}", encoding="utf-8")  # the theme's names
    (worker,) = site.glob("assets/javascripts/workers/search.*.min.js")
    script = SEARCH_FROM_FOLDER % json.dumps(worker.read_text(encoding="utf-8"))
    (site / "search/from_folder.js").write_text(script, encoding="utf-8")
