#!/usr/bin/env python3
"""Draws the output of the benchmark `sockets`: chart.py < sockets.txt > sockets.svg"""

import sys

PANELS = {
    "RPS": "requests per second (higher is better)",
    "P99_MS": "p99 latency in ms (lower is better)",
}
WITHOUT_LIBRARY = {"bare", "bare_again", "by_hand"}
LABEL_WIDTH, PANEL_WIDTH, BAR_WIDTH, ROW_HEIGHT = 140, 340, 270, 24
# The chart has its own background, because a page's theme can differ from the system's theme.
STYLE = """
text { font: 13px sans-serif; fill: #1f2328 }
line { stroke: #1f2328; stroke-width: 1.5 }
.heading { font-weight: bold }
.background { fill: #fff }
.library { fill: #388bfd }
.other { fill: #8c959f }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 }
  line { stroke: #e6edf3 }
  .background { fill: #0d1117 }
}
"""


def parse(lines):
    """Returns the numbers of each line, by group, unit and variant."""
    groups, verified = {}, set()
    for line in lines:
        match line.split():
            case ["ROWS", variant, _]:
                verified.add(variant)
            case [unit, name, *numbers] if unit in PANELS:
                group, variant = name.split("/")
                panel = groups.setdefault(group, {}).setdefault(unit, {})
                panel[variant] = [float(number.strip("[]")) for number in numbers]
    if not groups or any(set(group["RPS"]) != verified for group in groups.values()):
        sys.exit("the input is incomplete: pass the whole output of a successful `sockets` run")
    return groups


def draw_panel(title, variants, x, y):
    yield f'<text x="{x}" y="{y}">{title}</text>'
    scale = BAR_WIDTH / max(map(max, variants.values()))
    for variant, (value, *quartiles) in variants.items():
        y += ROW_HEIGHT
        kind = "other" if variant in WITHOUT_LIBRARY else "library"
        yield f'<rect class="{kind}" x="{x}" y="{y - 13}" width="{value * scale:.1f}" height="16"/>'
        end = x + value * scale
        if quartiles:
            start, end = (x + quartile * scale for quartile in quartiles)
            yield f'<line x1="{start:.1f}" x2="{end:.1f}" y1="{y - 5}" y2="{y - 5}"/>'
        yield f'<text x="{end + 6:.1f}" y="{y}">{value:,g}</text>'


def draw(groups):
    title = "One INSERT in PostgreSQL per request, over TCP"
    shapes = [f'<text class="heading" x="12" y="{ROW_HEIGHT}">{title}</text>']
    y = 60
    for group, panels in groups.items():
        heading = "1 connection" if group == "c1" else f"{group[1:]} connections"
        shapes.append(f'<text class="heading" x="12" y="{y}">{heading}</text>')
        for column, (unit, caption) in enumerate(PANELS.items()):
            shapes += draw_panel(caption, panels[unit], LABEL_WIDTH + column * PANEL_WIDTH, y)
        for variant in panels["RPS"]:
            y += ROW_HEIGHT
            shapes.append(f'<text x="12" y="{y}">{variant}</text>')
        y += 40
    legend = "Blue: with this library. Grey: without it. Lines: quartiles of the rounds."
    width, height = LABEL_WIDTH + len(PANELS) * PANEL_WIDTH, y + 16
    return [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" viewBox="0 0 {width} {height}">',
        f"<title>{title}</title><style>{STYLE}</style>",
        '<rect class="background" width="100%" height="100%"/>',
        *shapes,
        f'<text x="12" y="{y}">{legend}</text>',
        "</svg>",
    ]


print("\n".join(draw(parse(sys.stdin))))
