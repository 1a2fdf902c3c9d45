"""`study import`, and the commands that read its result."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from hpctrain.errors import InputError
from hpctrain.study.report import write
from hpctrain.study.runs import commands
from hpctrain.study.runs.arguments import parse
from hpctrain.study.runs.study_plan import read_plan
from hpctrain.study.runs.timings import Timing, runs_of

HEADER = "ranks,ranks_per_node,global_batch,step_seconds\n"
CLEAN = f"{HEADER}8,4,512,1.5\n16,4,1024,1.75\n"
FORMAT_4 = """{"format": 4, "name": "a", "job": "", "ranks_per_node": 0, "launcher": "", "python": "", "folder": "",
"target": "", "forecast": {"modes": [], "link": "", "ranks_per_node": 0, "largest": 65536}, "command": "", "runs": [],
"timings": [{"ranks": 8, "ranks_per_node": 4, "global_batch": 512, "step_seconds": 1.5, "variant": "",
"device": "A100"}]}"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(write, "write_report", lambda study, out: None)
    monkeypatch.chdir(tmp_path)


def table(text, encoding="utf-8"):
    Path("t.csv").write_bytes(text.encode(encoding))
    return Path("t.csv")


def imported(text, *options):
    return commands.import_timings(parse(["import", str(table(text)), "--out", "s", *options]))


def read_timings(path, flags=""):
    commands.import_timings(parse(["import", str(path), "--out", "s", *shlex.split(flags)]))
    return read_plan(Path("s")).timings


def ask(line):
    return commands.ask_old(parse(line.split()))


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        (CLEAN.replace("\n", "\r\n"), "utf-8-sig"),
        (CLEAN.replace(",", "\t"), "utf-8"),
        (CLEAN.replace(",", ";").replace(".", ",").replace("1024", "1.024"), "utf-8"),
        (f'Our runs, May\n\n{HEADER}8,4,512,1.5\n,,,\n{HEADER}# again\n16.0, 4,"1,024",175e-2', "utf-8"),
        ("Step seconds,note,Global batch,Ranks per node,RANKS\n1.5,é,512,4,8\n1.75,,1024,4,16\n", "utf-8"),
    ],
)
def test_a_table_as_people_save_it_gives_the_clean_result(text, encoding):
    assert read_timings(table(text, encoding)) == (Timing(8, 4, 512, 1.5), Timing(16, 4, 1024, 1.75))


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16"])
def test_a_table_must_be_in_utf_8(encoding):
    with pytest.raises(InputError, match=r"t.csv, line 1 is not UTF-8 text.*: save the file as UTF-8$"):
        read_timings(table(f"Läufe\n{CLEAN}", encoding))


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ("32,4,2048,inf", 'step_seconds is "inf"'),
        ("32,4,2048,12 GB", "must be a number"),
        ("32,4,2048,1 h 2 GB", "must be a number"),
        ("1k,4,2048,1", "whole number"),
        ("32,4,2048,0", "above 0"),
        ("32,4,,1", 'global_batch is ""'),
        ("32,4,2048,1,5", "it has 5 cells"),
        ("2.5,4,2048,1", "whole number"),
        ("32,2,2048,1", "other rows have 4"),
        ("16,4,77,1", "neither the global batch"),
    ],
)
def test_a_bad_row_is_named_and_nothing_is_written(row, message):
    with pytest.raises(InputError, match=f"row 4: .*{message}"):
        imported(CLEAN + row)
    assert not Path("s").exists()


PUBLISHED = """Results, on our cluster

Nodes,# GPUs,GBS,Step time,MFU
1,4,-,OOM,-
2,8,512,1.50s,41%
4,16,"1,024","1,750 ms",35%

Measured in 2 days.
"""
WEAK = "--ranks-per-node 4 --batch-per-rank 64"


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        (PUBLISHED, "--column 'ranks=# GPUs'"),
        ("gpus,s per 1000 steps\n8,1500\n16,1750", f"{WEAK} --column step_seconds=s_per_1000_steps"),
        (
            "gpus,nodes,tokens,s/it\n8,2,5120,1.5\n16,4,10240,1.75",
            "--column global_batch=tokens --tokens-per-sample 10",
        ),
        (
            "gpus,nodes,tokens,s/it\n8,2,0.128M,1.5\n16,4,256k,1.75",
            "--column global_batch=tokens --tokens-per-sample 250",
        ),
        (CLEAN.replace("1024", "1.024k"), ""),
        (CLEAN.replace("512", "512 and 512") + "Total,8,1536,3.25", ""),
        ("Our GPUs and nodes\n\n# GPUs\ttime per step\n8\t1.5 s\n16\t1.75 s\n\nThe end", WEAK),
        ("# measured in May\n# GPUs,s/it\n8,1.5\n16,1.75", f"{WEAK} --column 'ranks=# GPUs'"),
        ("nodes|ViT-H\n2|1.5\n4|1.75\nIn 2 days.", f"{WEAK} --column step_seconds=ViT-H"),
        ("sep=;\nnodes;s/it\n2;1,5\n4;1,75\n8;N/A\n", WEAK),
        ("nodes,GPUs/node,batch size per GPU,step_s,status\n2,4,64,1.5,ok\n4,4,64,1.75,ok\n8,4,64,9,FAILED", ""),
        ("cards,t (ms)\n8,1500\n16,1750", f"{WEAK} --column gpus=cards --column 'step_seconds=t (ms)'"),
    ],
)
def test_a_table_as_people_publish_it_gives_the_clean_result(text, flags):
    assert read_timings(table(text), flags) == (Timing(8, 4, 512, 1.5), Timing(16, 4, 1024, 1.75))


@pytest.mark.parametrize(
    ("header", "cell", "seconds"),
    [
        ("samples_per_second", "2,048", 0.25),
        ("Throughput (images/sec)", "1.024k", 0.5),
        ("Throughput", "1 024 img/s", 0.5),
        ("samples/s", "1.024,0", 0.5),
        ("img/s/GPU", "32 ± 2*", 2),
        ("TPS/GPU", "3,200+/-33", 2),
        ("k tokens/s", "25.6 (1.9x)", 2),
        ("it/s", "4", 0.25),
        ("Samples/s per node", "128", 2),
        ("it_s", "4", 0.25),
        ("step_seconds", "1,250", 1.25),
        ("ms/iter", "1,250", 1.25),
        ("step time", "1.25 s ± 30 ms", 1.25),
        ("epoch time", "1:00:10", 361),
        ("epoch time", "2m 10s", 13),
        ("epoch time", "33 hr 13 min", 11958),
        ("epoch time", "1 day, 2 Hours", 9360),
        ("epoch time", "1h 5.5s", 360.55),
        ("epoch time", "2m", 12),
        ("tokens/s", "0.128M", 0.4),
        ("epoch time (h:mm)", "1:30", 540),
        ("Time per epoch (min)", "1.5", 9),
    ],
)
def test_rates_and_units_become_the_seconds_of_a_step(header, cell, seconds):
    flags = f"{WEAK} --tokens-per-sample 100 --samples-per-epoch 5120"
    (timing,) = read_timings(table(f"gpus\t{header}\n8\t{cell}\n"), flags)
    assert timing.step_seconds == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("header", "row", "readings"),
    [
        ("batch size;step_s", "64;2", [(64, 2), (512, 2), (16, 2), (128, 2)]),
        ("batch/GPU;grad accum;step_s", "4;4;2", [(4, 2), (128, 2), (32, 2), (16, 2), (128, 2)]),
        ("batch/GPU;update_freq;step_s", "4;2;2", [(4, 2), (64, 2), (32, 2), (16, 2), (128, 2)]),
        ("gbs;step time", "64;500", [(64, 500), (64, 0.5)]),
        ("gbs;img/s;avg img/s", "64;32;16", [(64, 2), (64, 4)]),
        ("gbs;img/s", "64;1,280", [(64, 0.05), (64, 50)]),
        ("gbs;tokens/s", "64;512", [(64, 2)]),
        ("gbs;epoch_seconds", "8;6", [(8, 3)]),
    ],
)
def test_each_flag_that_a_refusal_offers_settles_it(header, row, readings):
    path = table(f"nodes;gpus;{header}\n2;8;{row}\n")
    with pytest.raises(InputError) as refusal:
        read_timings(path)
    offers = re.findall(r"--[\w-]+ (?:'.*?'|[^\s,]+)", str(refusal.value))
    timings = [read_timings(path, flag.replace(" N", " 16"))[0] for flag in offers]
    assert [(timing.global_batch, timing.step_seconds) for timing in timings] == readings


@pytest.mark.parametrize(
    ("text", "flags", "message"),
    [
        (CLEAN, "--global-batch 512", "row 3: global_batch is 1024, not 512"),
        (CLEAN.replace("global_batch", "batch"), "--global-batch 512", "ambiguous"),
        (CLEAN.replace("step_seconds", "TFLOP/s"), "", "lacks a known time or rate"),
        (CLEAN, "--column ranks=cards", 'called "cards"'),
        (PUBLISHED, "--ranks-per-node 8", "8 ranks are not 2 nodes of 8"),
        (PUBLISHED.replace(",8,", ",2*4,"), "", "whole number"),
        ("Results\n\n| gpus | s/it |\n| --: | --- |\n| 8 | 1.5 |\n", WEAK, "Markdown, which is not read: save .* CSV"),
        ("gpus  step_s\n8  1.5\n16  2\n", WEAK, r'line 1 \("gpus  step_s"\) is no header of a CSV table'),
        ("\n", WEAK, "t.csv is empty"),
        (HEADER, "", "no row below its header"),
    ],
)
def test_contradictions_and_doubts_are_refused(text, flags, message):
    with pytest.raises(InputError, match=message):
        read_timings(table(text), flags)


@pytest.mark.parametrize(
    ("header", "cells", "flags", "variants"),
    [
        ("precision", "a a b b", "", "a,a,b,b"),
        ("kernel", "a a b b", "", "a,a,b,b"),
        ("zero", "1 1 3 3", "", "zero 1,zero 1,zero 3,zero 3"),
        ("precision", "a a b b", "--column ignore=precision", ",,,"),
        ("size", "1B 1B 7B 7B", "", "1B,1B,7B,7B"),
        ("run", "1 1 2 2", "", ",,,"),
        ("seed", "1 1 2 2", "", ",,,"),
        ("log", "a b c d", "", ",,,"),
        ("note", "a a b b", "--column variant=note", "a,a,b,b"),
    ],
)
def test_settings_tell_series_apart_and_each_column_is_named(header, cells, flags, variants, capsys):
    rows = "{},4,1\n{},8,2\n{},4,3\n{},8,4\n".format(*cells.split(" "))
    timings = read_timings(table(f"{header},gpus,s/it\n{rows}"), f"{WEAK} {flags}")
    assert ",".join(timing.variant for timing in timings) == variants
    said = capsys.readouterr().out
    assert header in said
    assert '"s/it" is read as step_seconds' in said


@pytest.mark.parametrize(
    ("kind", "header", "seconds"),
    [
        ("step_seconds", "Time per 1k steps (min)", 3.6),
        ("step_seconds", "s per 2,000 iterations", 0.03),
        ("step_seconds", "fp16 step (s)", 60),
        ("steps_per_second", "steps/min", 1),
        ("samples_per_second", "images per hour", 60 * 512),
        ("step_seconds", "s per 1.5k steps", None),
        ("step_seconds", "s per 1e3 steps", None),
        ("step_seconds", "s per thousand steps", None),
        ("step_seconds", "s for 3 epochs", None),
        ("step_seconds", "secs/20 iters", 3),
        ("step_seconds", "GPT-2 step time (s)", None),
        ("step_seconds", "124M step time (s)", None),
    ],
)
def test_the_span_of_a_named_column_is_read_or_refused(kind, header, seconds):
    arguments = table(f"gpus\t{header}\n8\t60\n"), f"{WEAK} --column '{kind}={header}'"
    if seconds:
        assert read_timings(*arguments)[0].step_seconds == pytest.approx(seconds)
    else:
        with pytest.raises(InputError, match="the time of how many steps"):
            read_timings(*arguments)


def test_a_micro_batch_of_a_split_model_is_not_multiplied_by_the_ranks():
    path, flags = table("gpus,nodes,TP,PP,mbs,gas,s/it\n8,1,4,1,2,8,2"), "--column micro_batch=mbs"
    with pytest.raises(InputError, match=r"--column ignore=TP if each rank has its own$"):
        read_timings(path, flags)
    assert read_timings(path, f"{flags} --column ignore=TP")[0].global_batch == 128


@pytest.mark.parametrize(
    ("header", "cells", "variants"),
    [
        ("std", "1 2 1 2 1 2 1 2", [""]),
        ("jitter", "0.01 0.02 0.01 0.01 0.02 0.01 0.02 0.02", [""]),
        ("dataset_size", "100 100 200 200 400 400 400 400", [""]),
        ("dataset", "cube64 cube64 cube80 cube80 cube100 cube100 cube128 cube128", [""]),
        ("cluster size", "1 1 2 2 4 4 8 8", [""]),
        ("hardware", "4xA100 4xA100 8xA100 8xA100 16xA100 16xA100 32xA100 32xA100", [""]),
        ("gpu_type,accelerator", "A100,GPU " * 7 + "A100,GPU", [""]),
        ("submitted", "2025-05-01 2025-05-02 " * 3 + "2025-05-01 2025-05-02", [""]),
        ("model", "llama       ", [""]),
        ("kernel", "a b a a b a b b", ["a", "b"]),
        ("zero", "1 2 1 1 1 2 1 2", ["zero 1", "zero 2"]),
        ("width", "0.5 1.0 0.5 1.0 0.5 1.0 0.5 1.0", ["width 0.5", "width 1.0"]),
        ("dataset_size", "1 2 1 2 1 2 1 2", ["dataset_size 1", "dataset_size 2"]),
        ("model size", "7B 7B 13B 13B 30B 30B 70B 70B", ["13B", "30B", "70B", "7B"]),
        ("power_limit", "250 400 250 400 250 400 250 400", ["power_limit 250", "power_limit 400"]),
        ("image_size", "224 448 224 448 224 448 224 448", ["image_size 224", "image_size 448"]),
        ("sd_version", "v1 xl v1 xl v1 xl v1 xl", ["v1", "xl"]),
        ("gpu_type", "A10 A10 A30 A30 A40 A40 A100 A100", ["A10", "A100", "A30", "A40"]),
        ("cluster", "jz1 jz1 jz1 jz1 jz2 jz2 jz2 jz2", ["jz1", "jz2"]),
    ],
)
def test_a_further_column_makes_series_only_if_it_is_a_setting(header, cells, variants):
    rows = [f"{ranks},4,{64 * ranks},{seconds}" for ranks in (4, 8, 16, 32) for seconds in (0.41, 0.42)]
    lines = map(",".join, zip([HEADER.strip(), *rows], [header, *cells.split(" ")], strict=True))
    assert sorted({timing.variant for timing in read_timings(table("\n".join(lines)))}) == variants


@pytest.mark.parametrize(
    ("rows", "variants"),
    [
        ("4,4,256,1,ws 8,4,512,1.1,ws 16,4,1024,1.2,ws 8,4,256,0.6,ss 16,4,256,0.4,ss", {""}),
        ("4,4,256,1, 4,4,256,1, 8,4,512,1, 8,4,512,1.04,busy 16,4,1024,1, 16,4,1024,1,", {""}),
        ("4,4,256,1, 4,4,256,1, 8,4,512,1, 16,4,1024,1, 4,4,256,0.6,fp8 8,4,512,0.7,fp8", {"", "fp8"}),
        ("4,4,256,1,a 8,4,512,1,a 8,4,512,0.7,b 16,4,1024,1,a", {"a", "b"}),
        ("4,4,256,1,a 8,4,512,1,a 4,4,512,1,b 8,4,1024,1,b", {"a", "b"}),
        ("4,4,256,1,a 8,4,512,1,a 4,2,256,1,b 8,2,512,1,b", {"a", "b"}),
    ],
    ids=["names of the modes", "a remark", "a flag", "one more run", "other batches", "other nodes"],
)
def test_a_label_makes_series_only_of_rows_that_differ(rows, variants):
    timings = read_timings(table("\n".join([f"{HEADER.strip()},label", *rows.split()])))
    assert {timing.variant for timing in timings} == variants


@pytest.mark.parametrize("header", ["H100 GPUs", "# A800 GPUs", "GPUs (NVIDIA A100-80GB)", "MI250X GCDs", "v100_gpus"])
def test_a_count_of_gpus_may_name_their_model(header):
    timings = read_timings(table(f"{header},Nodes,s/it\n1,1,8\n2,1,4\n8,2,1"), WEAK)
    assert [timing.ranks for timing in timings] == [1, 2, 8]


def test_speeds_below_the_models_of_gpus_are_no_ranks():
    path = table("Nodes,A100 GPUs,H100 GPUs\n1,200,400\n2,400,800")
    timings = read_timings(path, f"{WEAK} --column 'samples_per_second=A100 GPUs'")
    assert [timing.ranks for timing in timings] == [4, 8]


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ("gpus,Tokens/sec\n8,640\n128,512", f"{WEAK} --tokens-per-sample 10"),
        ("gpus,gbs,s/it\n8,64,1\n128,64,1.25", "--ranks-per-node 4"),
    ],
)
def test_a_level_throughput_is_queried_and_the_offered_flag_settles_it(text, flags, capsys):
    read_timings(table(text), flags)
    said = " ".join(capsys.readouterr().out.split())
    offer = re.search(r"128 ranks together have only 0.80 times the throughput of 8\..*?add (--column \S+)", said)
    timings = read_timings(table(text), f"{flags} {offer[1]}")
    assert [(timing.global_batch, timing.step_seconds) for timing in timings] == [(512, 1), (8192, 1.25)]
    assert "check this reading" not in capsys.readouterr().out


def test_a_log_of_steps_is_refused_before_it_is_parsed():
    with pytest.raises(InputError, match="has 1,000,000 rows, but at most 10,000 are read"):
        imported(HEADER + "8,4,512,1.5\n" * 10**6)


def test_other_hardware_is_another_series(capsys):
    timings = read_timings(table("gpus,s/it,Hardware\n4,2,V100\n8,1,A100"), WEAK)
    assert [timing.variant for timing in timings] == ["V100", "A100"]
    assert "no series has two sizes" in capsys.readouterr().out


def test_a_request_names_what_its_table_does_not_support(capsys):
    read_timings(table("gpus,s/it\n4,OOM\n8,2\n16,1"), f"{WEAK} --device A100")
    ask("request s --smallest 1 --largest 64 --steps 1e6")
    said = " ".join(capsys.readouterr().out.split())
    for words in "fewer than 8 ranks", "far above 100%", "over twice its forecast", "node-hours x 4 GPUs":
        assert words in said


def test_a_series_has_one_batch():
    def series(*batches):
        runs = runs_of([Timing(4 * 2**index, 4, batch, 1.0) for index, batch in enumerate(batches)])
        return [(run.variant or run.mode.value, run.ranks) for run in runs]

    assert series(100, 104) == [("strong", 4), ("strong", 8)]
    assert series(64, 64, 128) == [("strong", 4), ("strong", 8), ("weak", 8), ("weak", 16)]
    assert series(64, 64, 96) == [("batch 64", 4), ("batch 64", 8), ("batch 96", 16)]
    timings = read_timings(table(f"{CLEAN}32,4,1536,2"), "--mode weak")
    assert [timing.variant for timing in timings] == ["batch 64 per rank", "batch 64 per rank", "batch 48 per rank"]


def test_the_batch_tells_the_mode_and_equal_rows_are_repeats():
    runs = runs_of(read_timings(table(f"{CLEAN}16,4,512,0.8\n16,4,512,0.9\n")))
    assert [(run.mode.value, run.nodes, run.repeat) for run in runs] == [
        *(("strong", 2, 0), ("strong", 4, 0), ("strong", 4, 1)),
        *(("weak", 2, 0), ("weak", 4, 0)),
    ]


def test_an_imported_study_has_a_forecast_a_grade_and_a_request(capsys):
    imported(f"{CLEAN}32,4,2048,2.0\n", "--device", "A100")
    capsys.readouterr()
    ask("forecast s --ranks 16,128 --json")
    measured, forecast = json.loads(capsys.readouterr().out)
    assert (measured["step_seconds"], measured["method"], forecast["method"]) == (1.75, "measured", "trend")
    assert (forecast["low"], forecast["step_seconds"]) == pytest.approx((2.0 / 1.02, 2.5))
    ask("grade s")
    assert "median error 0.0%, worst 0.0%, of 1 cases; 1 inside" in capsys.readouterr().out
    ask("request s --largest 32 --steps 14400 --gpus-per-node 4")
    text = " ".join(capsys.readouterr().out.split())
    assert "320 node-hours x 4 GPUs = 1,280" in text
    assert "We measured the time of a step on A100" in text
    for line, message in {"continue s": "no runs to continue", "forecast s --link hdr200 --ranks 64": "--link"}.items():
        with pytest.raises(InputError, match=message):
            ask(line)


def test_a_slow_repeat_is_charged_too(capsys):
    imported(f"{HEADER}8,4,512,0.4\n8,4,512,0.4\n8,4,512,1.0\n")
    ask("request s --largest 2 --steps 6000")
    assert "6,000 steps x 0.600 s = 1.00 h" in capsys.readouterr().out


def test_it_replaces_only_imported_timings():
    Path("s").mkdir()
    Path("s/notes.txt").touch()
    with pytest.raises(InputError, match="contains other files"):
        imported(CLEAN)
    Path("s/study.json").write_text(FORMAT_4)
    assert read_plan(Path("s")).timings == (Timing(8, 4, 512, 1.5, device="A100"),)
    imported(CLEAN)
    assert len(read_plan(Path("s")).timings) == 2


def test_it_needs_neither_torch_nor_mpi():
    program = f"""
import sys
sys.modules.update(torch=None, mpi4py=None)
from hpctrain.study.__main__ import main
sys.exit(main(["import", "{table(CLEAN)}", "--out", "s"]) or main(["request", "s", "--largest", "8", "--steps", "9"]))
"""
    subprocess.run([sys.executable, "-c", program], check=True)
    assert "trend" in Path("s/report.html").read_text()
