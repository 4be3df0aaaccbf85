# `mkdocs serve` shows the manual, and `mkdocs build` writes it to build/site.
site_name: perdure
site_description: Fault tolerance for distributed PyTorch training
site_dir: build/site
use_directory_urls: false
strict: true
hooks: [docs/site/hooks.py]
watch: [README.md, CHANGELOG.md, CONTRIBUTING.md]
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
  - Start: [Overview: index.md, tutorial.md, recipes.md, rehearse.md, support.md, selftest.md]
  - Write a trainer: [trainer.md, checkpoints.md, state.md, object-stores.md, data.md, rescue.md, results.md, gpus.md, resilient.md, own-loop.md]
  - Use a framework:
      [frameworks.md, runs.md, huggingface.md, lightning.md, deepspeed.md, torchtitan.md, megatron.md, megatron-checkpoints.md]
  - Launch: [scripts.md, nvrx.md, nodes.md, slurm.md, kubernetes.md, security.md]
  - Operate: [monitoring.md, runbook.md, operating.md, faults.md, stopping.md, stragglers.md, long-jobs.md]
  - Look up: [configuration.md, timeouts.md, commands.md, api.md, checkpoint-reference.md, log.md, exit-codes.md, glossary.md]
  - Understand: [design.md, performance.md, changelog.md, contributing.md]
