"""Hooks of MkDocs."""

import json
import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
OUTSIDE_DOCS = {  # further pages, with their names on the site
    ROOT / "CHANGELOG.md": "changelog.md",
    ROOT / "CONTRIBUTING.md": "contributing.md",
    ROOT / "hpctrain/README.md": "code_map.md",
}
LINK = re.compile(r"\[(?P<text>[^][]+)\]\((?P<path>[\w./-]+)(?P<anchor>(?:#[\w-]+)?)\)")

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
    """Add the pages that lie outside docs/."""
    for source, name in OUTSIDE_DOCS.items():
        files.append(File.generated(config, name, content=source.read_text(encoding="utf-8")))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Adapt a page that is written for the repository to the site."""
    # Words after the language of a block, such as "runnable", are for tests. MkDocs would not see a block.
    markdown = re.sub(r"^( *```\w+) .*$", r"\1", markdown, flags=re.MULTILINE)
    return LINK.sub(lambda link: _link_on_site(link, page.file.src_uri), markdown)


def _link_on_site(link: re.Match[str], page_name: str) -> str:
    """Point a link at the place that its target has on the site. A file that the site lacks is named instead."""
    sources = {name: source for source, name in OUTSIDE_DOCS.items()}
    source = sources.get(page_name, DOCS / page_name)
    target = (source.parent / link["path"]).resolve()
    if not target.exists():
        return link[0]  # code that looks like a link, or a broken link, which MkDocs reports
    if target in OUTSIDE_DOCS:
        target = DOCS / OUTSIDE_DOCS[target]
    if not target.is_relative_to(DOCS):
        return f"{link['text']} (`{target.relative_to(ROOT)}` in the repository)"
    path = os.path.relpath(target, (DOCS / page_name).parent)
    return f"[{link['text']}]({path}{link['anchor']})"


def on_post_build(config: MkDocsConfig) -> None:
    """Write the search's index and worker as scripts. The theme's plugin `offline` would load a shim from a CDN."""
    site = Path(config.site_dir)
    index = (site / "search/search_index.json").read_text(encoding="utf-8")
    (site / "search/search_index.js").write_text(f"var __index = {index}", encoding="utf-8")  # the theme's names
    (worker,) = site.glob("assets/javascripts/workers/search.*.min.js")
    script = SEARCH_FROM_FOLDER % json.dumps(worker.read_text(encoding="utf-8"))
    (site / "search/from_folder.js").write_text(script, encoding="utf-8")
