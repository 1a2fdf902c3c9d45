"""Screenshots of the pages that `hpctrain study` and `hpctrain compare` write, for real runs. They need Chromium."""

import io
import os
import re
import shutil
import subprocess
import sys
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

from PIL import Image, ImageOps

from scripts.pictures import IMAGES
from scripts.pictures.runs import folder_with_job, hpctrain

WIDTH = 970  # room for two charts side by side, and for the whole table of a comparison
SCALE = 1.5


def study() -> bytes:
    """That of the job file and the command in README."""
    browser = _chromium()
    readme = (IMAGES.parents[1] / "README.md").read_text(encoding="utf-8")
    with TemporaryDirectory() as folder, chdir(folder):
        Path("digits.toml").write_text(re.findall(r"```toml\n(.*?)```", readme, re.DOTALL)[0], encoding="utf-8")
        (command,) = re.findall(r"^hpctrain (study .*)", readme, re.MULTILINE)
        hpctrain(command)
        page = Path("scaling/report.html")
        # Its commands name the temporary folder.
        text = page.read_text(encoding="utf-8").replace(f"cd {Path.cwd()} &amp;&amp; ", "")
        page.write_text(text.replace(f"{Path.cwd()}/", ""), encoding="utf-8")
        hidden = [
            "header p:last-of-type",  # it has the date
            # The whole report is many screens long: keep what comes before the paragraph for a proposal.
            "#paragraph, #paragraph ~ *, footer",
        ]
        return _screenshot(browser, page, ", ".join(hidden))


def comparison() -> bytes:
    browser = _chromium()
    with folder_with_job("digits_mlp"):
        job = "digits_mlp.toml model.engine=numpy training.epochs=10"
        grid = "--over optimizer.lr=0.0003,0.001,0.01 --over run.seed=0,1"
        hpctrain(f"sweep {job} {grid} --ranks 2 --ranks-per-run 1 --out rates")
        hpctrain("compare rates --out rates.html")
        return _screenshot(browser, Path("rates.html"), hidden=".figures ~ *")


def _chromium() -> str:
    for name in ("chromium", "chromium-browser", "google-chrome"):
        if path := shutil.which(name):
            return path
    sys.exit("a screenshot needs chromium or google-chrome on the PATH")


def _screenshot(browser: str, page: Path, hidden: str) -> bytes:
    """The page as a PNG, without the elements that the CSS selector `hidden` names."""
    with page.open("a", encoding="utf-8") as file:
        file.write(f"<style>{hidden} {{ display: none }} body {{ background: white }}</style>")
    options = [
        "--headless",
        "--disable-background-networking",
        "--disable-lcd-text",  # its coloured edges would use up the palette
        f"--user-data-dir={Path('profile').resolve()}",
        f"--window-size={WIDTH},2400",
        f"--force-device-scale-factor={SCALE}",
        "--screenshot=page.png",
    ]
    if os.geteuid() == 0:  # Chromium has no sandbox for root, as in a container
        options.append("--no-sandbox")
    subprocess.run([browser, *options, page.resolve().as_uri()], check=True, capture_output=True, timeout=120)
    image = Image.open("page.png").convert("RGB")
    content = image.crop(ImageOps.invert(image).getbbox())
    png = io.BytesIO()
    # A palette makes the file a third of the size.
    ImageOps.expand(content, 24, "white").quantize(256, Image.Quantize.MAXCOVERAGE).save(png, "png", optimize=True)
    return png.getvalue()
