package csi

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"countersign.io/countersign/identity"
)

func (n *node) mustPublish(r *csispec.NodePublishVolumeRequest) {
	n.t.Helper()
	if err := n.publish(r); err != nil {
		n.t.Fatalf("publishing the volume: %v", err)
	}
}

// restart stops the agent, calls meanwhile, and returns the next agent once that has restored the volumes.
func (n *node) restart(meanwhile func() error) *node {
	n.t.Helper()
	if err := n.stop(); err != nil {
		n.t.Fatalf("stopping the agent: %v", err)
	}
	if meanwhile != nil {
		if err := meanwhile(); err != nil {
			n.t.Fatalf("while the agent is stopped: %v", err)
		}
	}

	next := n.start()
	eventually(n.t, "the driver answers", func() bool {
		_, err := next.node().NodeGetInfo(n.ctx(), nil)
		return err == nil
	})
	return next
}

// evidence returns the token that the agent would show the members for a volume.
func (n *node) evidence(r *csispec.NodePublishVolumeRequest) string {
	n.t.Helper()
	v, _ := n.d.find(r.VolumeId)
	if v == nil {
		n.t.Fatalf("volume %s is not served", r.VolumeId)
	}
	return string(must(v.attest(n.ctx())).Evidence.Token)
}

func (n *node) tokenFile(r *csispec.NodePublishVolumeRequest) string {
	return n.d.dir.tokenFile(nameOf(r.VolumeId))
}

func TestNewestTokenOutlastsRestarts(t *testing.T) {
	w := newWorld(t)
	n := w.start()
	one, two := w.request(1), w.request(2)
	n.mustPublish(one)
	n.mustPublish(two)
	newest := token(uidOf(1), "second")
	one.VolumeContext[tokensKey] = tokens("countersign", newest)
	n.mustPublish(one)

	for range 2 {
		n = n.restart(nil)
		if got := n.evidence(one); got != newest {
			t.Errorf("the republished volume has the token %q, want %q", got, newest)
		}
		if got, want := n.evidence(two), token(uidOf(2), "first"); got != want {
			t.Errorf("the other volume has the token %q, want %q", got, want)
		}
	}
}

func TestSavedTokenIsPrivateAndWrittenOnce(t *testing.T) {
	w := newWorld(t)
	n := w.start()
	r := w.request(1)
	n.mustPublish(r)

	before := must(os.Lstat(n.tokenFile(r)))
	if dir := must(os.Lstat(n.d.dir.tokens())); before.Mode() != 0o600 || dir.Mode().Perm() != 0o700 {
		t.Errorf("the token has the mode %v and its directory %v, want 0600 and 0700", before.Mode(), dir.Mode())
	}

	n.mustPublish(r)
	if after := must(os.Lstat(n.tokenFile(r))); !os.SameFile(before, after) {
		t.Error("a token that had not changed was written again")
	}
}

func TestSavedTokenIsWipedWithItsVolume(t *testing.T) {
	w := newWorld(t)
	n := w.start()
	r := w.request(1)
	n.mustPublish(r)
	open := must(os.Open(n.tokenFile(r)))
	defer open.Close()

	if err := n.unpublish(r); err != nil {
		t.Fatalf("unpublishing the volume: %v", err)
	}
	w.wantNothing()
	if left := string(must(io.ReadAll(open))); left == "" || strings.Trim(left, "\x00") != "" {
		t.Errorf("the deleted file holds %q, want zeros", left)
	}
}

// A token that cannot be used costs the pod neither its volume nor its SVID, and the kubelet's next call replaces it.
func TestUnusableSavedTokenIsIgnored(t *testing.T) {
	good := token(uidOf(1), "first")
	write := func(text string) func(string) error {
		return func(path string) error { return os.WriteFile(path, []byte(text), 0o600) }
	}
	with := func(claim string, value any) func(string) error {
		return write(token(uidOf(1), "first", func(claims map[string]any) { claims[claim] = value }))
	}
	link := func(path string) error {
		elsewhere := filepath.Join(t.TempDir(), "token")
		return errors.Join(write(good)(elsewhere), os.Remove(path), os.Symlink(elsewhere, path))
	}

	for name, c := range map[string]struct {
		damage func(path string) error
		logged string
	}{
		"missing, as after 0.9.0": {os.Remove, ""},
		"expired":                 {with("exp", time.Now().Add(-time.Second).Unix()), "has expired"},
		"without an expiry":       {with("exp", nil), "has expired"},
		"another audience":        {with("aud", []string{"vault"}), "not for the audience"},
		"another pod's":           {write(token(uidOf(2), "first")), "belongs to another pod"},
		"empty":                   {write(""), "three parts"},
		"cut short":               {write(good[:40]), "three parts"},
		"with a line break":       {write(good + "\r\n"), "not base64url"},
		"too long":                {write(good + strings.Repeat("A", identity.MaxTokenBytes)), "ignoring"},
		"readable by others":      {func(path string) error { return os.Chmod(path, 0o644) }, "chmod 0600"},
		"a symlink":               {link, "ignoring"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			n := w.start()
			r := w.request(1)
			n.mustPublish(r)

			path := n.tokenFile(r)
			n = n.restart(func() error { return c.damage(path) })
			if got := n.evidence(r); got != "" {
				t.Errorf("the volume has the token %q, want none", got)
			}
			n.wantID(r, 1)
			log := w.log.String()
			warned := strings.Contains(log, "ignoring a volume's saved token")
			if warned != (c.logged != "") || !strings.Contains(log, c.logged) || strings.Contains(log, "e30.") {
				t.Errorf("want a log with the reason %q and without the token, got %s", c.logged, log)
			}

			n.mustPublish(r)
			if got := n.restart(nil).evidence(r); got != good {
				t.Errorf("after the kubelet's next call and a restart, the token is %q, want %q", got, good)
			}
		})
	}
}

func TestOrphanedTokensAreRemoved(t *testing.T) {
	w := newWorld(t)
	n := w.start()
	kept, removed := w.request(1), w.request(2)
	n.mustPublish(kept)
	n.mustPublish(removed)

	dir, name := n.d.dir, nameOf(removed.VolumeId)
	outside := filepath.Join(w.dir, "outside")
	n = n.restart(func() error {
		return errors.Join(
			// This is how 0.9.0 removes a volume.
			w.mounts.unbind(place{uidOf(2), "identity"}), os.RemoveAll(dir.volume(name)),
			os.Remove(dir.recordFile(name)),
			// A crash during a write leaves this file.
			os.WriteFile(dir.tokenFile("."+nameOf(kept.VolumeId)+".0.tmp"), []byte("half"), 0o600),
			os.WriteFile(outside, []byte("not ours"), 0o600), os.Symlink(outside, dir.tokenFile("link")),
			os.Symlink(nameOf(kept.VolumeId), dir.tokenFile("link to a token")),
		)
	})

	if left := must(os.ReadDir(dir.tokens())); len(left) != 1 {
		t.Errorf("the saved tokens are %v, want only that of the mounted volume", left)
	}
	if got, want := string(must(os.ReadFile(n.tokenFile(kept)))), token(uidOf(1), "first"); got != want {
		t.Errorf("the mounted volume's saved token is %q, want %q", got, want)
	}
	if got := string(must(os.ReadFile(outside))); got != "not ours" {
		t.Errorf("a symlink was followed, and its target now holds %q", got)
	}
}

func TestVolumeWorksIfItsTokenCannotBeSaved(t *testing.T) {
	w := newWorld(t)
	n := w.start()
	r := w.request(1)
	n.mustPublish(w.request(2)) // the driver has removed the orphans by now
	if err := os.Mkdir(n.tokenFile(r), 0o700); err != nil {
		t.Fatalf("blocking the token's file: %v", err)
	}

	for range 2 { // the mount, and the kubelet's next pass
		n.mustPublish(r)
		n.wantID(r, 1)
	}
	if log := w.log.String(); !strings.Contains(log, "cannot save a volume's token") {
		t.Errorf("the log does not report the failure: %s", log)
	}

	if err := os.Remove(n.tokenFile(r)); err != nil {
		t.Fatalf("unblocking the token's file: %v", err)
	}
	n.mustPublish(r)
	if got, want := n.restart(nil).evidence(r), token(uidOf(1), "first"); got != want {
		t.Errorf("after the repair and a restart, the token is %q, want %q", got, want)
	}
}

// TestTokenFile restores a volume from the samples of a record and its token.
func TestTokenFile(t *testing.T) {
	sample := must(os.ReadFile("testdata/token"))
	v := newVolume(must(parseRecord(must(os.ReadFile("testdata/record.json")))))
	d := newWorld(t).start().restart(nil).d
	path := d.dir.tokenFile("e8e7e5f2c5c6b463a7da58ca4d836aba")
	if err := os.WriteFile(path, sample, 0o600); err != nil {
		t.Fatalf("copying the sample: %v", err)
	}

	d.restoreToken(v)
	if got := v.copyToken(); string(got) != string(sample) {
		t.Fatalf("the restored token is %q, want the sample", got)
	}

	if err := os.Remove(path); err != nil {
		t.Fatalf("removing the sample: %v", err)
	}
	d.saveToken(v)
	if got := must(os.ReadFile(path)); string(got) != string(sample) {
		t.Errorf("the token is written as %q, want the sample", got)
	}
}
