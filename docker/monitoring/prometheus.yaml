# The alert rules and the dashboard rely on these job names.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yaml]

scrape_configs:
  - job_name: epochfence
    static_configs:
      - targets: ["processor:9464"]

  - job_name: epochfence-publisher
    static_configs:
      - targets: ["publisher:9464"]

  - job_name: epochfence-backup
    static_configs:
      - targets: ["backup:9464"]

  # List your agents: "my-service:8000" in this Compose project, or "host.docker.internal:8000" on the host.
  # On Linux, a container cannot reach a port that the host binds only to 127.0.0.1.
  - job_name: epochfence-agents
    static_configs:
      - targets: []
