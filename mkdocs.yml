# Builds the manual in docs/ as a site. Install the `docs` extra, then run `mkdocs serve` or `mkdocs build --strict`.
site_name: p2pfl
site_description: Peer-to-peer decentralized learning for PyTorch

hooks:
  - docs/hooks.py
exclude_docs: |
  /hooks.py
  __pycache__/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # use the system's fonts instead of loading web fonts
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - navigation.top
    - toc.follow

plugins:
  - search:
      separator: '[\s\-_.,:=/()\[\]]+' # also finds the parts of flags and dotted names
extra_javascript:
  - assets/search.js
extra_css:
  - assets/style.css

markdown_extensions:
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

nav:
  - Overview: README.md
  - Tutorial: tutorial.md
  - Guides:
      - Get started:
          - guides/demos.md
          - guides/auto.md
          - guides/in_process.md
          - guides/web_page.md
      - Use your own model and data:
          - guides/project.md
          - guides/own_loop.md
          - guides/trainers.md
          - guides/custom_model.md
          - guides/initial_weights.md
          - guides/data_files.md
          - guides/verdict.md
          - guides/images.md
          - guides/text.md
          - guides/gpu.md
          - guides/tracking.md
          - guides/use_model.md
      - Train on several machines:
          - guides/lan.md
          - guides/multiple_sites.md
          - guides/keys.md
          - guides/service.md
          - guides/monitoring.md
          - guides/classroom.md
          - guides/troubleshooting.md
      - Run experiments:
          - guides/compare_topologies.md
          - guides/simulate.md
          - guides/clients.md
          - guides/network_time.md
          - guides/analyze.md
          - guides/sweeps.md
          - guides/lan_sweep.md
          - guides/papers.md
      - Choose an algorithm:
          - guides/algorithms.md
          - guides/slow_links.md
          - guides/byzantine.md
          - guides/custom_algorithm.md
      - Protect your data:
          - guides/differential_privacy.md
          - guides/privacy_budget.md
          - guides/audit.md
          - guides/secure_aggregation.md
          - guides/relay.md
      - Learn from data that other owners hold:
          - guides/grid.md
          - guides/grid_owners.md
          - guides/statistics.md
          - guides/fits.md
          - guides/remote_tensors.md
  - Concepts:
      - concepts/gossip_learning.md
      - concepts/topologies.md
      - concepts/common_model.md
      - concepts/runs.md
      - concepts/large_networks.md
      - concepts/privacy.md
      - concepts/threat_model.md
      - concepts/similar_projects.md
  - Reference:
      - Commands:
          - All commands: reference/commands.md
          - reference/commands/algorithm.md
          - reference/commands/analyze.md
          - reference/commands/ask.md
          - reference/commands/audit.md
          - reference/commands/average.md
          - reference/commands/bench.md
          - reference/commands/dataset.md
          - reference/commands/demo.md
          - reference/commands/describe.md
          - reference/commands/doctor.md
          - reference/commands/evaluate.md
          - reference/commands/forward.md
          - reference/commands/log.md
          - reference/commands/model.md
          - reference/commands/network.md
          - reference/commands/page.md
          - reference/commands/peers.md
          - reference/commands/policy.md
          - reference/commands/predict.md
          - reference/commands/export.md
          - reference/commands/privacy.md
          - reference/commands/propose.md
          - reference/commands/recipe.md
          - reference/commands/relay.md
          - reference/commands/requests.md
          - reference/commands/runs.md
          - reference/commands/search.md
          - reference/commands/serve.md
          - reference/commands/simulate.md
          - reference/commands/start.md
          - reference/commands/statistics.md
          - reference/commands/sweep.md
          - reference/commands/topology.md
      - Settings: reference/settings.md
      - Components: reference/components.md
      - Python API:
          - Overview: reference/python_api.md
          - reference/python_api/peers.md
          - reference/python_api/data_and_models.md
          - reference/python_api/simulation.md
          - reference/python_api/algorithms.md
          - reference/python_api/grid.md
          - reference/python_api/fits.md
          - reference/python_api/errors.md
          - reference/python_api/analysis.md
          - reference/python_api/audit.md
          - reference/python_api/demo.md
          - reference/python_api/plots.md
          - reference/python_api/presets.md
          - reference/python_api/schedules.md
      - Training and simulation:
          - reference/data_formats.md
          - reference/pytorch.md
          - reference/training.md
          - reference/unequal_loops.md
          - reference/loop_optimizers.md
          - reference/user_code.md
          - reference/algorithm_interface.md
          - reference/simulation.md
          - reference/gpu.md
          - reference/diagnosis.md
          - reference/analysis.md
      - Networks:
          - reference/networking.md
          - reference/key_management.md
          - reference/prometheus.md
      - Privacy and the grid:
          - reference/privacy_limits.md
          - reference/grid.md
          - reference/policies.md
          - reference/fits.md
          - reference/study_plans.md
          - reference/remote_tensors.md
      - Output:
          - reference/run_files.md
          - reference/saved_models.md
          - reference/web_page.md
          - reference/events.md
          - reference/reason_codes.md
          - reference/exit_statuses.md
          - reference/home_folder.md
          - reference/shared_machines.md
  - Glossary: glossary.md
  - Benchmarks: benchmarks.md
  - For implementers:
      - Start here:
          - CONTRIBUTING.md
          - implementers/architecture.md
          - implementers/extensions.md
      - Networks:
          - implementers/wire_protocol.md
          - implementers/protocol.md
          - implementers/large_networks.md
          - implementers/keys.md
      - Training:
          - implementers/data_heuristics.md
          - implementers/local_training.md
          - implementers/own_loops.md
      - Experiments:
          - implementers/simulator.md
          - implementers/sweeps.md
          - implementers/lan_sweeps.md
          - implementers/analysis.md
          - implementers/topologies.md
      - Privacy:
          - implementers/privacy.md
          - implementers/grid.md
          - implementers/fits.md
      - Files:
          - implementers/run_folder.md
          - implementers/file_formats.md
