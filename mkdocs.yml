# The docs as a website: `make site` writes build/site. Opened from a disk it works too, but for the search.
site_name: dbgrains
site_description: Virtual actors for Python
docs_dir: docs
site_dir: build/site
use_directory_urls: false # links work when the files are opened from a disk
hooks: [docs/site.py]
exclude_docs: site.py
theme:
  name: material
  font: false # nothing is loaded from elsewhere
  features: [navigation.sections, navigation.top, search.suggest, content.code.copy]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      toggle: {icon: material/weather-sunny, name: Light}
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            show_root_heading: true
            show_root_full_path: false
            heading_level: 3
            show_source: false
            members_order: source
            filters: ["!^_"]
            signature_crossrefs: true
            separate_signature: true
            show_signature_annotations: true
            allow_inspection: false
markdown_extensions:
  - admonition
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
validation:
  links: {anchors: warn, not_found: warn, unrecognized_links: warn}
nav:
  - index.md
  - First steps:
      - getting-started.md
      - concepts.md
      - grains.md
      - state.md
      - testing.md
      - production.md
  - What grains can do:
      - find.md
      - reminders.md
      - outbox.md
      - topics.md
      - recipes.md
      - actors.md
  - Who calls them:
      - web.md
      - gateway.md
      - grpc.md
      - sync.md
      - errors.md
  - Running it:
      - deployment.md
      - operations.md
      - your-data.md
      - internet.md
      - access.md
      - cli.md
      - dashboard.md
      - metrics.md
      - traces.md
  - Look up:
      - configuration.md
      - limits.md
      - providers.md
      - identity-lookups.md
      - figures.md
      - versions.md
      - guide.md
      - glossary.md
      - reference.md
  - Why it works:
      - semantics.md
      - leases.md
      - fencing.md
      - membership.md
      - remote.md
      - redis-keys.md
      - faults.md
  - Inside:
      - design/README.md
      - design/calls.md
      - design/leases.md
      - design/stories.md
      - design/links.md
      - design/lookups.md
      - design/membership.md
      - design/redis.md
      - design/topics.md
      - design/origins.md
