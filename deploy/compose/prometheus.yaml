global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [/etc/prometheus/alerts.yaml]

scrape_configs:
  - job_name: flotilla
    static_configs:
      - targets: ["n1:9100", "n2:9100", "n3:9100"]
