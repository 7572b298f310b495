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
markdown_extensions: [admonition, tables, toc: { permalink: true }, pymdownx.superfences]
validation:
  nav: { omitted_files: info, not_found: warn, absolute_links: warn }
  links: { not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn }
nav:
  - Start:
      - Home: index.md
      - Tutorial: tutorial.md
      - Concepts: concepts.md
      - Which interface to use: interfaces.md
      - The lab: lab.md
      - Three demos: use/demos.md
  - Use:
      - Running programs: use/programs.md
      - Submitting without a network: use/outbox.md
      - Work from your laptop: use/laptop.md
      - Files: use/files.md
      - Files at a site: use/site-files.md
      - Copy, mount and synchronize: use/transfers.md
      - The web console: use/console.md
      - Sleep and bad networks: use/away.md
      - Software images: use/images.md
      - GPUs: use/gpus.md
      - Containers inside jobs: use/containers.md
      - InfiniBand and RoCE: use/rdma.md
      - The grid shell: use/shell.md
      - Parallel jobs and services: use/network.md
      - Workflows and unattended jobs: use/flows.md
      - Jobs that start jobs: use/trees.md
      - Migration and checkpoints: use/moving.md
      - Sharing the grid: use/sharing.md
      - Usage: use/usage.md
      - Learned needs and data locality: use/needs.md
      - Temporary and isolated VOs: use/temporary.md
      - Your own attributes of nodes: use/attributes.md
      - Reservations: use/reservations.md
      - Spreading unchanged programs: use/spreading.md
      - Slurm, PBS and Grid Engine scripts: use/clusters.md
      - ssh, scp and sftp: use/ssh.md
      - Interactive login: use/sitting-down.md
      - macOS, WSL, Termux and Raspberry Pi: use/platforms.md
      - Notebooks: use/notebooks.md
  - Program:
      - Python functions: use/python.md
      - Topics: use/topics.md
      - Shared objects: use/objects.md
      - Replicated objects: use/replicated.md
      - Overlays: use/overlays.md
      - xos:// URLs: use/names.md
      - SAGA: use/saga.md
      - OGSA-BES, JSDL and GridRPC: use/standards.md
  - Run:
      - Owners of machines: run/owners.md
      - Existing data and accounts: run/folders.md
      - Administrators of a VO: run/vo.md
      - Run a class: run/class.md
      - Mail and webhook: run/mail.md
      - Rules and budgets: run/rules.md
      - Ways of logging in: run/login.md
      - The shared console: run/console.md
      - Erase a person, dissolve a VO: run/ending.md
      - Packages: run/install.md
      - Operators: run/grid.md
      - A node without root: run/without-root.md
      - Sites: run/sites.md
      - A Slurm cluster as a node: run/slurm.md
      - A cluster as one machine: run/cluster.md
      - Sizing: run/sizing.md
      - Health of a VO: run/health.md
      - Stores that grow: run/growth.md
      - Keep files healthy: run/storage.md
      - Backups of files: run/backups.md
  - Understand:
      - Limits: limits.md
      - Guarantees for files: guarantees.md
      - Security: security.md
      - Performance: performance.md
      - Architecture: architecture.md
      - The file system: xtreemfs.md
      - Glossary: glossary.md
  - Look up:
      - Commands: reference/commands.md
      - Errors: reference/errors.md
      - Job options: reference/options.md
      - Environment variables: reference/settings.md
      - Methods of nodes: reference/methods.md
      - Messages of the file system: reference/messages.md
  - Protocols:
      - Frames and calls: protocols/rpc.md
      - Jobs: protocols/jobs.md
      - Resource selection between sites: protocols/selection.md
      - Messages and credentials: protocols/services.md
      - Finding nodes: protocols/finding.md
      - Files: protocols/files.md
      - Leases: protocols/leases.md
      - Moves of volumes: protocols/volume-moves.md
      - Topics: protocols/topics.md
      - Groups: protocols/groups.md
      - Files that a machine keeps: protocols/formats.md