//go:build integration

package consumers

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/server/cluster/backup/bucket"
)

// TestBackupsInS3: members make their backups in a real server's bucket, and report its refusals. A restore from the
// bucket is rehearsed and then performed.
func TestBackupsInS3(t *testing.T) {
	harness.Slow(t, "seaweedfs")
	s := harness.NewS3(t, "127.0.0.1")
	c := &cluster.Cluster{Dir: s.Dir}
	t.Cleanup(c.Close)
	if _, err := c.Start("weed", []string{"HOME=" + s.Dir}, nil, s.Argv...); err != nil {
		t.Fatal(err)
	}
	s.MakeBucket(t, (&net.Dialer{}).DialContext)
	endpoint, caFile := "https://"+s.Address, s.CAFile
	largeFile(t, endpoint, caFile)
	dir := t.TempDir()
	if err := os.Chmod(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	kek := make([]byte, 32)
	rand.Read(kek)
	harness.WriteFile(t, filepath.Join(dir, "kek"), kek)
	signing := filepath.Join(dir, "credentials")
	let := func(secret string) {
		harness.WriteFile(t, signing,
			fmt.Appendf(nil, "[default]\naws_access_key_id = %s\naws_secret_access_key = %s\n", harness.S3Key, secret))
	}
	let("a-wrong-secret")
	place := func(name string) string {
		return "s3://backups/it" + name + "?endpoint=" + endpoint + "&region=us-east-1"
	}
	w := harness.WorldOf(t, 2,
		fmt.Sprintf("backup: {dir: '%s', every: 1m, keep: 2, key: 'file:%s', credentials_file: %s, ca_file: %s}\n",
			place(""), filepath.Join(dir, "kek"), signing, caFile))
	conf := filepath.Join(w.Members[0].Dir, "server.yaml")
	w.Eventually("the status says what is refused", func() error {
		said := w.MustAdmin("status", "-o", "json")
		if strings.Contains(said, "a-wrong-secret") {
			t.Fatalf("it tells the secret: %s", said)
		}
		if !strings.Contains(said, "the last scheduled backup failed") ||
			!strings.Contains(said, "SignatureDoesNotMatch") {
			return fmt.Errorf("it says %s", said)
		}
		return nil
	})
	let(harness.S3Secret)
	w.CreateEntry("-s", "k8s:ns:none", "--id", "spiffe://"+harness.TrustDomain+"/kept")
	file := place("/by-hand.backup")
	w.MustAdmin("backup", "save", file, "-c", conf)
	if out, err := w.Admin(w.Ctx, "backup", "save", file, "-c", conf); err == nil ||
		!strings.Contains(err.Error(), "--force") {
		t.Errorf("over another: %s, %v", out, err)
	}
	var in harness.BackupInfo
	harness.ParseJSON(t, w.MustAdmin("backup", "inspect", file, "-c", conf, "-o", "json"), &in)
	if in.State.Entries != 1 || !in.Header.Confirmed {
		t.Errorf("the backup has %+v", in)
	}
	for _, m := range w.Members { // each makes its own, by the credentials as they are now
		w.Eventually("the scheduled backup of "+m.Name, func() error {
			log, err := os.ReadFile(filepath.Join(m.Dir, "log"))
			if err == nil && !bytes.Contains(log, []byte("scheduled backup made")) {
				err = fmt.Errorf("there is none")
			}
			return err
		})
	}
	if out := w.MustAdmin("backup", "rehearse",
		"-c", conf); !strings.Contains(out, "signed with the cluster's CA") ||
		!strings.Contains(out, place("/countersign-ca-")[:len("s3://backups/it/countersign-ca-")]) {
		t.Errorf("the rehearsal of the newest says %s", out)
	}
	for _, m := range w.Members {
		m.Kill()
	}
	first := w.Members[0]
	if err := os.Rename(filepath.Join(first.Dir, "data"), filepath.Join(first.Dir, "lost")); err != nil {
		t.Fatal(err)
	}
	if _, err := first.Admin(w.Ctx, harness.Bin, "backup", "restore", file, "-c", conf); err != nil {
		t.Fatal(err)
	}
	if err := w.RestartMember(w.Ctx, first); err != nil {
		t.Fatal(err)
	}
	if out := w.MustAdmin("entry", "list"); !strings.Contains(out, harness.TrustDomain+"/kept") {
		t.Errorf("the restored cluster has %s", out)
	}
}

// largeFile writes and reads a file of several parts.
func largeFile(t *testing.T, endpoint, caFile string) {
	t.Helper()
	b, err := bucket.New(bucket.Config{
		Endpoint: endpoint, Region: "us-east-1", Name: "backups", Prefix: "large/", Roots: harness.PoolOf(t, caFile),
		Key: func() (bucket.Key, error) { return bucket.Key{ID: harness.S3Key, Secret: harness.S3Secret}, nil },
	})
	if err != nil {
		t.Fatal(err)
	}
	data := make([]byte, 40<<20)
	rand.Read(data)
	u, err := b.Create(t.Context(), "f", false)
	if err == nil {
		_, err = u.Write(data)
	}
	if err == nil {
		err = u.Commit()
	}
	if err != nil {
		t.Fatal(err)
	}
	left, err := b.Create(t.Context(), "left", false) // as by a crash
	if err == nil {
		_, err = left.Write(data)
	}
	if err == nil {
		err = b.Tidy(t.Context(), func(name string) bool { return name == "left" })
	}
	if err != nil {
		t.Fatal(err)
	}
	if err := left.Commit(); err == nil {
		t.Error("an upload that was given up is there")
	}
	f, err := b.Open(t.Context(), "f")
	if err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if got, err := io.ReadAll(f); err != nil || !bytes.Equal(got, data) {
			t.Errorf("%d bytes of %d came back, %v", len(got), len(data), err)
		}
		if _, err := f.Seek(0, io.SeekStart); err != nil {
			t.Fatal(err)
		}
	}
	if err := b.Remove(t.Context(), "f"); err != nil {
		t.Error(err)
	}
	if names, err := b.List(t.Context()); err != nil || len(names) != 0 {
		t.Errorf("left are %v, %v", names, err)
	}
}
