"""Measures whether an agent gets its work done, with and without the fence. See docs/reference/evaluation.md."""

import argparse
import asyncio
import json
import sys
from pathlib import Path

from bench.agent_tasks import step_server
from bench.agent_tasks.report import export_replies, read_run, render_report
from bench.agent_tasks.run import ARMS, RunOptions, select_tasks


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def fraction(text: str) -> tuple[int, int]:
    part, part_count = map(positive, text.split("/"))
    if part > part_count:
        raise ValueError(text)
    return part, part_count


def build_parser() -> argparse.ArgumentParser:
    new_run = argparse.ArgumentParser(add_help=False)
    new_run.add_argument("folder", type=Path, help="a new folder for the results")
    new_run.add_argument("--arm", choices=ARMS, required=True)
    new_run.add_argument("--model", required=True, help="the model's name")
    new_run.add_argument("--only", nargs="+", default=[], metavar="NAME", help="sets or tasks. Default: all")
    new_run.add_argument(
        "--timeout", type=positive, default=RunOptions.timeout_s, help="deadline and settle, in seconds"
    )
    runs = argparse.ArgumentParser(add_help=False)
    runs.add_argument("folders", type=Path, nargs="+")

    parser = argparse.ArgumentParser(prog="python -m bench.agent_tasks", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    run = commands.add_parser("run", parents=[new_run], help="let a model at an OpenAI-compatible address play")
    run.add_argument("--base-url", required=True, help="the key is read from OPENAI_API_KEY")
    run.add_argument("--parallel", type=positive, default=4, help="tasks at once")
    commands.add_parser("start", parents=[new_run], help="start a stepwise run in the background")
    commands.add_parser("serve", parents=[new_run])  # the process that `start` starts
    prompt = commands.add_parser("instructions", parents=[runs], help="print the prompt for a player of a stepwise run")
    prompt.add_argument("--part", type=fraction, default=(1, 1), help="such as 2/3, for the second of three players")
    commands.add_parser("finish", parents=[runs], help="judge stepwise runs, and stop their servers")
    commands.add_parser("replies", parents=[runs], help="export the replies for blind labelling")
    report = commands.add_parser("report", parents=[runs], help="print the results")
    report.add_argument("--labels", type=Path, help="a JSON object: the id of each reply -> true or false")
    return parser


def begin_run(args: argparse.Namespace, argv: list[str]) -> None:
    options = RunOptions(args.folder, args.arm, args.model, select_tasks(args.only), args.timeout)
    if args.command == "serve":
        asyncio.run(step_server.serve(options))
        return
    args.folder.mkdir(parents=True)  # an old log would answer the new run's calls
    if args.command == "start":
        step_server.start(args.folder, argv[1:])
        return
    from bench.agent_tasks.api_player import play_run  # only this mode needs the SDK

    errors = asyncio.run(play_run(options, args.base_url, args.parallel))
    print(render_report([read_run(args.folder)], {}))
    if errors:
        raise SystemExit("\n".join(errors))


def read_labels(path: Path) -> dict[str, object]:
    try:
        return {**json.loads(path.read_text("utf-8"))}
    except (ValueError, TypeError):
        raise SystemExit(f"{path} must hold one JSON object that maps ids to true or false") from None


def main(argv: list[str]) -> None:
    args = build_parser().parse_args(argv)
    match args.command:
        case "instructions":
            for folder in args.folders:
                print(step_server.read_instructions(folder, *args.part))
        case "finish":
            for folder in args.folders:
                step_server.finish(folder)
        case "replies":
            print(export_replies([read_run(folder) for folder in args.folders]))
        case "report":
            labels = read_labels(args.labels) if args.labels else {}
            print(render_report([read_run(folder) for folder in args.folders], labels))
        case _:
            begin_run(args, argv)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except OSError as error:
        sys.exit(str(error))
