# Backups in a bucket. TestManualBucket starts the bucket, and sets the variables.
fill /etc/countersign "$PWD"
fill BUCKET "$BUCKET"
fill PREFIX prod
fill HOST "$HOST"
fill REGION us-east-1
umask 077
head -c 32 /dev/urandom >backup.key
printf '[default]\naws_access_key_id = %s\naws_secret_access_key = any\n' "$KEY_ID" >s3-credentials
cat >server.yaml <<END
version: 1
trust_domain: example.org
data_dir: $PWD/data
admin_socket: $PWD/admin.sock
listen: $LISTEN
advertise: $LISTEN
health: $HEALTH
backup:
  dir: s3://$BUCKET/prod?endpoint=https://$HOST&region=us-east-1
  credentials_file: $PWD/s3-credentials
  key: file:$PWD/backup.key
  ca_file: $CA_FILE
END
one "export COUNTERSIGN_ADMIN_SOCKET=$PWD/admin.sock"
one 'countersign server allow-new-ca -c server.yaml --confirm example.org'
start 'countersign server run -c server.yaml'
soon 'countersign entry create -s k8s:ns:shop --id spiffe://example.org/kept'
one "countersign backup save 's3://$BUCKET/prod/last.backup?endpoint=https://$HOST&region=us-east-1' -c server.yaml"
stop
rm -r data
@page docs/operate/backup.md
@one countersign backup restore 's3:
start 'countersign server run -c server.yaml'
soon 'countersign entry list | grep example.org/kept'
stop
