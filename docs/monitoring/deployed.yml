rule_files: [alerts.yml]
scrape_configs:
  - job_name: litefs
    scheme: https
    metrics_path: /litefs/metrics
    authorization:
      credentials_file: token
    tls_config:
      server_name: www.example.com
    static_configs:
      - targets: ["203.0.113.1", "203.0.113.2", "203.0.113.3"]
