# `mkdocs serve` shows the manual, and `mkdocs build` writes it to build/site.
site_name: perdure
site_description: Fault tolerance for distributed PyTorch training
site_dir: build/site
use_directory_urls: false
strict: true
hooks: [docs/site/hooks.py]
watch: [README.md, CHANGELOG.md, CONTRIBUTING.md, ARCHITECTURE.md, benchmarks/README.md, benchmarks/performance.md, tests/tested.md]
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
  - Guides:
      - Overview: index.md
      - tutorial.md
      - bridge.md
      - trainer.md
      - frameworks.md
      - scripts.md
      - faults.md
      - training.md
      - operating.md
      - runbook.md
      - slurm.md
      - security.md
      - support.md
  - Reference:
      - megatron.md
      - frameworks-reference.md
      - state.md
      - resilient.md
      - results.md
      - rehearse.md
      - checkpoints.md
      - training-reference.md
      - recovery.md
      - gpus.md
      - timeouts.md
      - clusters.md
      - configuration.md
      - api.md
      - log.md
      - json.md
      - exit-codes.md
  - Project:
      - changelog.md
      - contributing.md
      - architecture.md
      - performance.md
      - benchmarks.md
      - incidents.md
      - tested.md
