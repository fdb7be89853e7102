"""What a real Nomad server answered about ACLs."""

import json
from pathlib import Path

RECORDED = json.loads(Path(__file__).with_name("recorded_acl.json").read_text())
