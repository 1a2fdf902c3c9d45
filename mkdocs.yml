site_name: hpctrain
site_description: Deep-learning training across the ranks of an MPI job, with nothing to compile
site_dir: build/site
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# The site loads nothing from other hosts, and opens from a folder: many clusters have no way out.
use_directory_urls: false
theme:
  name: material
  font: false
  features: [content.code.copy, navigation.sections, navigation.footer]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
extra_css: [site.css]
extra:
  polyfills: [search/from_folder.js]  # written by the hooks; the theme loads polyfills before its own script
hooks: [scripts/site_hooks.py]
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

nav:
  - Start: [index.md, install.md, tutorial.md, troubleshooting.md, evidence.md, silent_errors.md]
  - Train on MPI ranks: [jobs.md, data.md, tasks.md, own_loop.md, numpy.md, optimizers.md, pitfalls.md, rehearse.md, checkpoints.md, output.md, gpus.md]
  - Submit to Slurm: [slurm.md, centres.md, failures.md, without_mpi.md]
  - Study the scaling: [studies.md, performance.md, reproduced.md, scale.md]
  - Scripts, fields and tuning: [unchanged_scripts.md, trainers.md, fields.md, pretrained.md, tuning_tasks.md]
  - Parallelism: [strategies.md, sharding.md, pipeline.md, tensor.md, domain.md, slow_networks.md, collectives.md]
  - More on training: [runs.md, metrics.md, samplers.md, fast_steps.md]
  - Results: [results.md, sweeps.md]
  - Private data: [security.md, encryption.md, privacy.md]
  - Migrate: [from_torchrun.md, from_horovod.md, compatibility.md, changelog.md]
  - Develop: [contributing.md, code_map.md, architecture.md]
  - Reference:
      - reference/glossary.md
      - reference/settings.md
      - reference/api.md
      - reference/commands.md
      - reference/run_files.md
      - reference/limits.md
      - reference/jobs.md
      - reference/clusters.md
      - reference/gpus.md
      - reference/scripts.md
      - reference/tuning.md
      - reference/data.md
      - reference/runs.md
      - reference/parallelism.md
      - reference/protection.md
      - reference/silent_errors.md
      - reference/formats.md
      - reference/combinations.md
      - reference/meshes.md
      - reference/architectures.md
      - reference/habits.md
      - reference/torch.md
