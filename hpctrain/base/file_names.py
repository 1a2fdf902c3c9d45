"""What the name of a user's file suggests: that it holds settings, results or a secret."""

import re

SETTINGS_SUFFIXES = {".yaml", ".yml", ".toml", ".json", ".jsonnet", ".ini", ".cfg", ".conf", ".gin", ".nml", ".args"}
CONFIGURATION = re.compile(r"(?i)conf(?!us)|cfg|setting|param|recipe")
OUTPUT = re.compile(
    r"(?i)(?<![a-z])(out|outputs?|results?|metrics|logs?|runs|mlruns|state|status|progress|summary|history|best|last"
    r"|latest|checkpoints?|ckpt|used|resolved)(?![a-z])"
)
SECRET = re.compile(r"(?i)secret|credential|passw|service.account|(?<![a-z])(token|(api)?keys?|auth)(?![a-z])|\.env$")
