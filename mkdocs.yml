# `mkdocs serve` shows the manual, and `mkdocs build` writes it to build/site.
site_name: perdure
site_description: Fault tolerance for distributed PyTorch training
site_dir: build/site
use_directory_urls: false
strict: true
hooks: [docs/site/hooks.py]
watch: [README.md, CHANGELOG.md, CONTRIBUTING.md, ARCHITECTURE.md, benchmarks/README.md]
exclude_docs: |
  /site/*.py
  __pycache__/
theme:
  name: readthedocs
  highlightjs: false # would be loaded from another host
  navigation_depth: 2
extra_css: [site/style.css]
markdown_extensions:
  - codehilite: { guess_lang: false, noclasses: true }
  - toc: { permalink: true }
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Start: [Overview: index.md, tutorial.md, bridge.md, support.md]
  - Protect a training: [trainer.md, recipes.md, frameworks.md, megatron.md, scripts.md, resilient.md, checkpoints.md, rehearse.md]
  - Run a job: [slurm.md, nodes.md, gpus.md, operating.md, training.md, incidents.md, runbook.md, security.md]
  - Concepts: [faults.md, state.md, results.md, performance.md, design.md]
  - Reference: [configuration.md, timeouts.md, commands.md, api.md, log.md, json.md, exit-codes.md, megatron-reference.md, checkpoints-reference.md, slurm-reference.md]
  - Project: [changelog.md, contributing.md, architecture.md, benchmarks.md]
