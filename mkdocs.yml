# The manual as a site: .ci/manual builds it.
site_name: nodestate
site_dir: .data/site

theme:
  name: material
  font: false # the reader's own fonts: none is fetched
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

plugins:
  - search

markdown_extensions:
  - toc:
      permalink: true
      # The same anchors as on GitHub, so that a link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

# `mkdocs build --strict` fails on every warning.
validation:
  omitted_files: warn
  not_found: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# A page has the title of its first heading, unless a comment stands before that.
nav:
  - Overview: README.md
  - Start:
      - start/install.md
      - start/quick-start.md
      - start/concepts.md
      - integrate/nodes-api.md
      - integrate/inventory.md
      - start/break-a-cluster.md
      - start/follow-a-write.md
  - Build tools:
      - integrate/tools.md
      - integrate/python.md
      - integrate/controller.md
      - integrate/containers.md
      - integrate/simulated-nodes.md
  - Test tools:
      - integrate/which-test.md
      - integrate/find-bugs.md
      - integrate/pytest.md
  - Jobs:
      - jobs/run-a-job.md
      - jobs/deployments.md
      - jobs/batch.md
      - jobs/docker.md
      - jobs/services.md
      - jobs/variables.md
  - Operate:
      - operate/production.md
      - operate/small-clusters.md
      - start/which-agent.md
      - operate/add-nodes.md
      - operate/maintenance.md
      - operate/node-health.md
      - operate/history.md
      - operate/web-ui.md
      - operate/servers.md
      - operate/upgrade.md
      - operate/backup-and-recovery.md
      - operate/security.md
      - operate/monitoring.md
      - operate/troubleshooting.md
      - operate/migrate-from-nomad.md
  - Reference:
      - Nodes and the API:
          - reference/http.md
          - API reference: reference/api.md
          - reference/python-api.md
          - reference/cli.md
          - reference/inventory-commands.md
          - reference/drains.md
          - reference/node-rules.md
      - Testing:
          - reference/fault-search.md
          - reference/fixtures.md
      - Jobs and agents:
          - Blocks and fields of a job: reference/job-fields.md
          - reference/job-files.md
          - reference/scheduling.md
          - reference/agents.md
          - reference/docker-driver.md
          - reference/names.md
      - Servers:
          - reference/settings.md
          - reference/server.md
          - reference/access.md
          - reference/systemd.md
          - reference/doctor.md
          - Metrics: reference/metrics.md
          - reference/web-addresses.md
          - reference/limits.md
          - reference/compatibility.md
  - Internals:
      - internals/architecture.md
      - internals/raft.md
      - internals/lab.md
      - internals/performance.md
  - Contributing: CONTRIBUTING.md
