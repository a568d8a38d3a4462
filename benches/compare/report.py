"""Turns the output of `run.sh --report` into the results in benches/README.md, and their plot.

    python3 -B report.py FOLDER
"""

import dataclasses
import pathlib
import re
import statistics
import sys
import textwrap

ROOT = pathlib.Path(__file__).resolve().parents[2]
PAGE = ROOT / "benches/README.md"
PLOT = ROOT / "docs/images/benchmarks.svg"
BEGIN = "<!-- scripts/bench.sh writes from here -->"
END = "<!-- to here -->"

# The page's name for each program, and its name in the output of a benchmark.
HTTP = {"Tidegate": "Tidegate", "Gin async": "Gin, at once", "Gin sync": "Gin, after receipt"}
MQTT = {"Tidegate": "tidegate", "mosquitto": "mosquitto", "NATS": "nats"}
LINK = {"Tidegate": "tidegate", "Tidegate, metered": "tidegate, metered", "mosquitto": "mosquitto"}
FLASH = {"Tidegate": "tidegate qos1 clean down", "Bare sync": "floor", "SQLite": "sqlite", "NATS": "nats down"}

PANEL_WIDTH, PANEL_HEIGHT = 420, 156
NAME_WIDTH, BAR_WIDTH, ROW_HEIGHT = 146, 200, 24


@dataclasses.dataclass
class Figure:
    title: str
    # Each program's result in each round.
    rounds: dict
    decimals: int = 0
    more_is_better: bool = False
    is_plotted: bool = True
    # The ratio to reach, by Tidegate's name and the peer's.
    targets: dict = dataclasses.field(default_factory=dict)

    def median(self, name):
        return statistics.median(self.rounds[name])

    def text(self, name):
        return f"{self.median(name):,.{self.decimals}f}"

    def reaches(self, ratio, limit):
        return ratio >= limit if self.more_is_better else ratio <= limit


def is_ours(name):
    return name.startswith("Tidegate")


def cells(output, row):
    """Returns the first row that starts with `row` in the output's first table, by column."""
    head, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in output.splitlines() if line.startswith("|"))
    for candidate in rows:
        if f"{candidate[0]} |".startswith(row):
            return dict(zip(head, candidate))
    sys.exit(f"no row starts with {row!r} in:\n{output}")


def from_row(output, row):
    return {name: [float(cells(output, row)[column])] for name, column in HTTP.items()}


def from_column(output, names, column):
    return {name: [float(cells(output, f"{row} |")[column])] for name, row in names.items()}


def from_rounds(output, names, unit):
    """Reads the number before `unit` from the lines that a benchmark prints after each turn."""
    return {name: [float(n) for n in re.findall(rf"{label} .*?([\d.]+) ?{unit}", output)] for name, label in names.items()}


def read_figures(outputs):
    http, mqtt, link = outputs["rounds"], outputs["mqtt"], outputs["link"]
    return [
        Figure(
            "HTTP events per second",
            from_rounds(http, HTTP, "events/s answered"),
            more_is_better=True,
            targets={("Tidegate", "Gin async"): 1.2, ("Tidegate", "Gin sync"): 5},
        ),
        Figure("HTTP response, median, ms", from_row(outputs["rate"], "answer, p50"), decimals=1, is_plotted=False),
        Figure("HTTP response, p99, ms", from_row(outputs["rate"], "answer, p99"), decimals=1, is_plotted=False),
        Figure("CPU per HTTP event, µs", from_rounds(http, HTTP, "us CPU")),
        Figure("MQTT messages per second", from_rounds(mqtt, MQTT, "/s"), more_is_better=True),
        Figure("CPU per MQTT message, µs", from_rounds(mqtt, MQTT, "us CPU"), decimals=1, is_plotted=False),
        Figure(
            "Link bytes per event",
            from_column(link, LINK, "Bytes/event"),
            targets={("Tidegate, metered", "mosquitto"): 0.3},
        ),
        Figure("Flash bytes per event", from_column(outputs["flash"], FLASH, "Bytes/event")),
        Figure(
            "Resident memory, MB",
            from_column(link, {name: LINK[name] for name in ("Tidegate", "mosquitto")}, "Resident MB"),
            decimals=1,
        ),
    ]


def table(head, rows):
    return "\n".join(f"| {' | '.join(row)} |" for row in [head, ["---"] * len(head), *rows])


def losses(output):
    cases = {"`kill -9` under load, five times": "**lost", "`kill -9` after 2 s without the broker": "**the same"}
    rows = [[case, *(cells(output, row)[column].replace("*", "") for column in HTTP.values())] for case, row in cases.items()]
    return re.sub(r"\d{4,}", lambda number: f"{int(number[0]):,}", table(["Acknowledged events lost", *HTTP], rows))


def comparisons(figure):
    """Yields a table row for each pair of Tidegate and a peer."""
    peers = [name for name in figure.rounds if not is_ours(name)]
    for ours in filter(is_ours, figure.rounds):
        for peer in peers:
            ratio = figure.median(ours) / figure.median(peer)
            verdict = ""
            if target := figure.targets.get((ours, peer)):
                verdict = f"{target}, met" if figure.reaches(ratio, target) else f"**{target}, missed**"
            shown = f"{ratio:.2f}" if figure.reaches(ratio, 1) else f"**{ratio:.2f}**"
            start = [figure.title + ours.removeprefix("Tidegate"), figure.text(ours)] if peer == peers[0] else ["", ""]
            yield [*start, f"{peer}: {figure.text(peer)}", shown, verdict]


def panel(figure):
    yield f'<text x="16" y="26" font-size="15" font-weight="bold">{figure.title}</text>'
    yield f'<text x="16" y="43" fill="#666">{"More" if figure.more_is_better else "Less"} is better</text>'
    scale = BAR_WIDTH / max(map(max, figure.rounds.values()))
    for number, (name, values) in enumerate(figure.rounds.items()):
        y = 64 + number * ROW_HEIGHT
        color = "#4a9be0" if is_ours(name) else "#c4c4c4"
        yield f'<text x="{NAME_WIDTH - 8}" y="{y + 4}" text-anchor="end">{name}</text>'
        yield f'<rect x="{NAME_WIDTH}" y="{y - 9}" width="{scale * figure.median(name):.1f}" height="18" fill="{color}"/>'
        if len(values) > 1:
            for value in values:
                yield f'<circle cx="{NAME_WIDTH + scale * value:.1f}" cy="{y}" r="2" opacity="0.6"/>'
        yield f'<text x="{NAME_WIDTH + scale * max(values) + 8:.0f}" y="{y + 4}">{figure.text(name)}</text>'


def plot(figures):
    height = PANEL_HEIGHT * ((len(figures) + 1) // 2) + 30
    size = f'width="{2 * PANEL_WIDTH}" height="{height}"'
    view = f'viewBox="0 0 {2 * PANEL_WIDTH} {height}"'
    yield f'<svg xmlns="http://www.w3.org/2000/svg" {size} {view} font-family="sans-serif" font-size="13">'
    yield f'<rect {size} fill="#fff"/>'
    for number, figure in enumerate(figures):
        row, column = divmod(number, 2)
        yield f'<g transform="translate({column * PANEL_WIDTH} {row * PANEL_HEIGHT})">'
        yield from panel(figure)
        yield "</g>"
    note = "Dots are single rounds, and their bar is the median. Gin async and mosquitto acknowledge from memory."
    yield f'<text x="16" y="{height - 12}" fill="#666">{note}</text>'
    yield "</svg>"


def main(folder):
    outputs = {path.stem: path.read_text() for path in folder.glob("*.txt")}
    figures = read_figures(outputs)
    rows = [row for figure in figures for row in comparisons(figure)]
    parts = [
        textwrap.fill(outputs["about"].strip(), 120),
        losses(outputs["losses"]),
        table(["Measurement", "Tidegate", "Peer", "Ratio", "Target"], rows),
    ]
    results = "\n\n".join(parts)
    before, rest = PAGE.read_text().split(BEGIN)
    PAGE.write_text(f"{before}{BEGIN}\n\n{results}\n\n{END}{rest.split(END)[1]}")
    PLOT.write_text("\n".join(plot([figure for figure in figures if figure.is_plotted])) + "\n")
    print(f"{results}\n\nwrote {PAGE} and {PLOT}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(pathlib.Path(sys.argv[1]))
