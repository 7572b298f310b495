site_name: XtreemOS
site_description: A grid operating system for today's Linux
docs_dir: docs
site_dir: site
use_directory_urls: false # the site can be read from disk
theme:
  name: material
  font: false # nothing is fetched by the reader's browser
  features: [navigation.sections, content.code.copy, toc.follow]
plugins: [search]
hooks: [tools/manual/site_hooks.py]
markdown_extensions: [admonition, tables, toc: { permalink: true }, pymdownx.superfences]
validation:
  nav: { omitted_files: warn, not_found: warn, absolute_links: warn }
  links: { not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn }
# The pages for contributors. docs/internals/index.md lists them, and the hook keeps them out of the search.
not_in_nav: |
  /architecture.md
  /internals/
  /protocols/
  /reference/messages.md
  /reference/methods.md
nav:
  - Start:
      - Home: index.md
      - Tutorial: tutorial.md
      - A personal grid: run/personal.md
      - Coming from Slurm: from-slurm.md
      - A first grid of three machines: run/first-grid.md
      - Which interface to use: interfaces.md
      - Three demos: use/demos.md
      - The lab: lab.md
      - Troubleshooting: troubleshooting.md
  - Guides:
      - Jobs:
          - Running programs: use/programs.md
          - When something fails: use/failures.md
          - Slurm, PBS and Grid Engine scripts: use/batch-scripts.md
          - Workflows and unattended jobs: use/flows.md
          - Parallel jobs and services: use/network.md
          - Migration and checkpoints: use/moving.md
          - Jobs that start jobs: use/trees.md
          - Spreading unchanged programs: use/spreading.md
      - Files:
          - Files and volumes: use/files.md
          - Encrypted volumes: use/encryption.md
          - Copy, mount and synchronize: use/transfers.md
          - Files at a site: use/site-files.md
      - Software and hardware:
          - Software images: use/images.md
          - Containers inside jobs: use/containers.md
          - Cores and threads: use/cores.md
          - GPUs: use/gpus.md
          - InfiniBand and RoCE: use/rdma.md
      - Your laptop:
          - Work from your laptop: use/laptop.md
          - Sleep and bad networks: use/away.md
          - Submitting without a network: use/outbox.md
          - macOS, WSL, Termux and Raspberry Pi: use/platforms.md
      - Interactive work:
          - The web console: use/console.md
          - Notebooks: use/notebooks.md
          - The grid shell: use/shell.md
          - ssh, scp and sftp: use/ssh.md
          - Interactive login: use/sitting-down.md
      - Your share of the grid:
          - Control your queue: use/queue.md
          - Sharing the grid: use/sharing.md
          - Preemption: use/preemption.md
          - Owners' hours and maintenance: use/owners-hours.md
          - Usage: use/usage.md
          - Reservations: use/reservations.md
          - Learned needs and data locality: use/needs.md
          - Your own attributes of nodes: use/attributes.md
          - Temporary and isolated VOs: use/temporary.md
      - Programming:
          - Python functions: use/python.md
          - Topics: use/topics.md
          - Shared objects: use/objects.md
          - Replicated objects: use/replicated.md
          - Overlays: use/overlays.md
          - xos:// URLs: use/names.md
          - SAGA: use/saga.md
          - SAGA from C and Java: use/bindings.md
          - OGSA-BES, JSDL and GridRPC: use/standards.md
  - Operate:
      - Set up a grid:
          - Packages: run/install.md
          - Operating a grid: run/grid.md
          - Sites: run/sites.md
          - The shared console: run/console.md
          - Sizing: run/sizing.md
      - Lend machines:
          - Owners of machines: run/owners.md
          - Existing data and accounts: run/folders.md
          - A node without root: run/without-root.md
          - A cluster as one machine: run/one-machine.md
          - A Slurm cluster as a node: run/lend-slurm.md
      - Administer a VO:
          - Administrators of a VO: run/vo.md
          - Ways of logging in: run/login.md
          - Rules and budgets: run/rules.md
          - Shares and caps: run/shares.md
          - Run a class: run/class.md
          - Mail and webhook: run/mail.md
          - Erase a person, dissolve a VO: run/ending.md
      - Maintain a grid:
          - Health of a VO: run/health.md
          - Keep files healthy: run/storage.md
          - Backups of files: run/backups.md
          - Stores that grow: run/growth.md
          - Upgrading: run/upgrading.md
  - Concepts:
      - Jobs and scheduling: concepts.md
      - The file system: xtreemfs.md
      - Guarantees for files and jobs: guarantees.md
      - Security: security.md
  - Reference:
      - Commands: reference/commands.md
      - Job options: reference/options.md
      - Node settings: reference/node.md
      - Environment variables: reference/settings.md
      - Errors: reference/errors.md
      - Limits: limits.md
      - Performance: performance.md
      - Glossary: glossary.md
