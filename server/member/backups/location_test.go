package backups

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/server/cluster/backup/bucket/standin"
)

// The schedule keeps the configured number of backups in a bucket. It reports refusals without revealing the secret
// key.
func TestBackupsInABucket(t *testing.T) {
	const secret = "the-secret-of-it"
	s := standin.New(t)
	c := &config.Server{TrustDomain: "example.org", Name: "ca-1"}
	key, ring := newKeys(t)
	c.Backup.Dir = "s3://" + standin.Name + "/prod?endpoint=" + s.URL + "&region=eu-1"
	c.Backup.CAFile, c.Backup.CredentialsFile = s.CAFile, filepath.Join(t.TempDir(), "credentials")
	at, err := Locate(c.Backup)
	if err != nil {
		t.Fatal(err)
	}
	now := time.Now()
	revision := uint64(10)
	save := func(ctx context.Context, w io.Writer) error {
		h := backup.Header{
			TrustDomain: c.TrustDomain, Member: c.Name, CreatedAt: now, Revision: revision, Confirmed: true,
		}
		return backup.Save(ctx, w, key, h, ring, 0, func(io.Writer) error { return nil })
	}
	backups := newSchedule(at, c.Name, time.Hour, 2, save, nil, slog.New(slog.DiscardHandler))
	if err := backups.attemptAt(t.Context(), now); err == nil || !strings.Contains(err.Error(), "credentials") {
		t.Errorf("without credentials: %v", err)
	}
	if err := os.WriteFile(c.Backup.CredentialsFile,
		fmt.Appendf(nil, "[default]\naws_access_key_id=%s\naws_secret_access_key=%s\n", standin.ID, secret),
		0o600); err != nil {
		t.Fatal(err)
	}
	others := []string{"prod/countersign-other-20200101T000000Z.backup", "prod/notes"}
	for _, name := range others {
		s.Put(name, []byte("x"))
	}
	var made []string
	for range 3 {
		revision++
		now = now.Add(time.Hour)
		if err := backups.attemptAt(t.Context(), now); err != nil {
			t.Fatal(err)
		}
		made = append(made, "prod/"+backups.name(now))
	}
	want := append(slices.Clone(made[1:]), others...)
	slices.Sort(want)
	if got := s.Names(); !slices.Equal(got, want) {
		t.Errorf("the bucket has %v, want %v", got, want)
	}
	restarted := newSchedule(at, c.Name, time.Hour, 2, nil, nil, nil)
	restarted.owner = backups.owner
	if wait := restarted.resume(t.Context()); wait < 55*time.Minute {
		t.Errorf("after a restart the next one comes after %v", wait)
	}
	c.Backup.Key = key.URI()
	for _, path := range []string{"", c.Backup.Dir, at.Path(backups.name(now))} {
		if choice, err := Choose(t.Context(), c, path); err != nil || choice.Path != at.Path(backups.name(now)) {
			t.Fatalf("for %q it chooses %s, %v", path, choice.Path, err)
		}
	}
	s.Fault = func(r *http.Request) string {
		if r.Method == http.MethodPut {
			return "QuotaExceeded"
		}
		return ""
	}
	err = backups.attemptAt(t.Context(), now.Add(time.Hour))
	if err == nil || !strings.Contains(err.Error(), "QuotaExceeded") || strings.Contains(err.Error(), secret) {
		t.Errorf("a full bucket: %v", err)
	}
	if got := s.Names(); !slices.Equal(got, want) {
		t.Errorf("after a failure the bucket has %v, want %v", got, want)
	}
}

// A failed download is not damage. An older backup is neither chosen as the newest nor removed because of it.
func TestBucketThatHangsUp(t *testing.T) {
	key, ring := newKeys(t)
	s := standin.New(t)
	c := &config.Server{TrustDomain: "example.org", Backup: config.Backup{
		Dir: "s3://" + standin.Name + "?endpoint=" + s.URL, CAFile: s.CAFile,
		CredentialsFile: filepath.Join(t.TempDir(), "credentials"),
	}}
	if err := os.WriteFile(c.Backup.CredentialsFile,
		[]byte("aws_access_key_id="+standin.ID+"\naws_secret_access_key=x\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	at, err := Locate(c.Backup)
	if err != nil {
		t.Fatal(err)
	}
	now := time.Now()
	var made []string
	backUp := func() {
		t.Helper()
		now = now.Add(time.Hour)
		save := func(ctx context.Context, w io.Writer) error {
			h := backup.Header{
				TrustDomain: c.TrustDomain, Member: "ca-1", CreatedAt: now, Revision: uint64(10 + len(made)),
				Confirmed: true,
			}
			return backup.Save(ctx, w, key, h, ring, 0, func(io.Writer) error { return nil })
		}
		// the member has just started
		again := newSchedule(at, "ca-1", time.Hour, 2, save, nil, slog.New(slog.DiscardHandler))
		again.owner.Owned.Names = slices.Clone(made)
		if err := again.attemptAt(t.Context(), now); err != nil {
			t.Fatal(err)
		}
		made = append(made, again.name(now))
	}
	backUp()
	backUp()
	s.Fault = func(r *http.Request) string {
		if r.Method == http.MethodGet && strings.HasSuffix(r.URL.Path, made[1]) {
			return "bare"
		}
		return ""
	}
	if got, err := Choose(t.Context(), c, ""); err == nil || !strings.Contains(err.Error(), made[1]) {
		t.Errorf("the newest is %q, %v, though %s cannot be read", got.Path, err, made[1])
	}
	backUp()
	if got := s.Names(); !slices.Equal(got, made) {
		t.Errorf("while one cannot be read there are %v, want %v", got, made)
	}
	s.Fault = nil
	backUp()
	if got := s.Names(); !slices.Equal(got, made[2:]) {
		t.Errorf("afterwards there are %v, want %v", got, made[2:])
	}
	s.Fault = func(r *http.Request) string {
		if r.Method == http.MethodGet && strings.HasSuffix(r.URL.Path, made[2]) {
			return "InvalidObjectState"
		}
		return ""
	}
	backUp()
	if got := s.Names(); !slices.Equal(got, made[3:]) {
		t.Errorf("with an old one in an archive there are %v, want %v", got, made[3:])
	}
}
