"""Generator of docs/images/demo.gif, a recording of ``make demo`` in real time.

``python -m tests.docs.recording`` takes about 30 s. It requires tmux, an idle machine and the
demo's default ports.
"""

import itertools
import time
from pathlib import Path
from typing import Final

import matplotlib
from PIL import Image, ImageDraw, ImageFont
from rich.console import Console
from rich.terminal_theme import MONOKAI
from rich.text import Text

from tests.support.cli.screen import COLUMNS, LINES, shell
from tests.support.paths import ROOT

STEPS: Final = (
    ("", "Three nodes run under a light workload", 3),
    ("1", "Key 1: kill the leader", 4),
    ("1", "Key 1: restart it", 4),
    ("p", "Key p: pause the leader", 4),
    ("p", "Key p: resume it", 4),
)
"""The key, the caption and the duration in seconds of each step."""
FRAME_S: Final = 0.25
CELL_WIDTH = 12
CELL_HEIGHT = 24
MARGIN = 16
FONTS: Final = Path(matplotlib.get_data_path()) / "fonts" / "ttf"


def record() -> list[str]:
    """Return the frames, as text with escape sequences."""
    frames = []
    with shell(ROOT) as screen:
        screen.press("make demo", "Enter")
        screen.until("ready +4 groups")
        for key, caption, seconds in STEPS:
            screen.press(key)
            for _ in range(round(seconds / FRAME_S)):
                time.sleep(FRAME_S - time.monotonic() % FRAME_S)
                text = screen.tmux("capture-pane", "-ep")
                frames.append(f"\x1b[1;36m{caption:^{COLUMNS}}\x1b[0m\n{text}")
        screen.press("q")
        screen.until(r"^\$$")
    return frames


def draw(frame: str) -> Image.Image:
    size = COLUMNS * CELL_WIDTH + 2 * MARGIN, (LINES + 1) * CELL_HEIGHT + 2 * MARGIN
    image = Image.new("RGB", size, MONOKAI.background_color)
    canvas = ImageDraw.Draw(image)
    console = Console()
    fonts = [ImageFont.truetype(FONTS / f"DejaVuSansMono{x}.ttf", 20) for x in ("", "-Bold")]
    for row, line in enumerate(Text.from_ansi(frame).split()):
        for column, character in enumerate(line.plain):
            style = line.get_style_at_offset(console, column)
            color = style.color.get_truecolor(MONOKAI) if style.color else MONOKAI.foreground_color
            position = MARGIN + column * CELL_WIDTH, MARGIN + row * CELL_HEIGHT
            canvas.text(position, character, color, fonts[bool(style.bold)])
    return image


def main() -> None:
    images = [*map(draw, record())]
    # With one small palette, a frame stores only the pixels that have changed.
    shades = [
        round(low + (high - low) * level / 3)
        for color in (MONOKAI.foreground_color, *(MONOKAI.ansi_colors[n] for n in (1, 2, 3, 6)))
        for level, (low, high) in itertools.product(
            range(4), zip(MONOKAI.background_color, color, strict=True)
        )
    ]
    palette = Image.new("P", (1, 1))
    palette.putpalette(shades)
    first, *rest = (image.quantize(palette=palette, dither=Image.Dither.NONE) for image in images)
    path = ROOT / "docs" / "images" / "demo.gif"
    first.save(path, save_all=True, append_images=rest, duration=1000 * FRAME_S, loop=0)


if __name__ == "__main__":
    main()
