"""Validate a file of Kubernetes manifests against the API's schemas, and print its objects as JSON."""

import json
import sys
from pathlib import Path

import kubernetes_validate
import yaml

objects = list(yaml.safe_load_all(Path(sys.argv[1]).read_text()))
for version in ["1.28", "1.37"]:
    for manifest in objects:
        kubernetes_validate.validate(manifest, version, strict=True)
print(json.dumps(objects))
