# The member's settings (docs/reference/settings.md). After a change, run: docker compose restart member
trust_domain: example.org # choose yours before the first start, because it cannot change later
data_dir: /data/member
backup:
  dir: /backups/member
  every: 6h
  keep: 28
