package csi

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi/secrets"
)

func TestOnlyAnUnmountIsADenial(t *testing.T) {
	w := newWorld(t)
	n := w.start()
	leaves := w.request(2)
	if err := errors.Join(n.publish(w.request(1)), n.publish(leaves)); err != nil {
		t.Fatal(err)
	}
	mounted, unmounted := must(n.d.FindPod("", "", uidOf(1))), must(n.d.FindPod("", "", uidOf(2)))
	if err := errors.Join(n.unpublish(leaves), n.stop()); err != nil {
		t.Fatal(err)
	}
	if _, err := unmounted(t.Context()); !errors.Is(err, identity.ErrDenied) {
		t.Errorf("the unmounted volume answers %v, want a denial", err)
	}
	if _, err := mounted(t.Context()); !errors.Is(err, errcode.ErrAgentStopping) || !secrets.Passing(err) {
		t.Errorf("the mounted volume answers %v, want that the agent is stopping", err)
	}
	wantUnavailable := func(d *Driver) {
		if _, err := d.FindPod("", "", uidOf(1)); !errors.Is(err, identity.ErrUnavailable) {
			t.Errorf("looking for the pod during a restart gives %v, want unavailable", err)
		}
	}
	wantUnavailable(n.d)
	w.start(wantUnavailable)
}

func TestStoppingAgentKeepsSecretFiles(t *testing.T) {
	w, b := newWorld(t), &broker{values: map[string]string{"shop/a": "first"}}
	n := w.start(func(d *Driver) {
		b.source, d.cfg.Secrets = d.cfg.Source, secrets.New(b, slog.New(slog.DiscardHandler))
	})
	req := w.request(1, secretsAttribute, "shop/a")
	if err := n.publish(req); err != nil {
		t.Fatal(err)
	}
	v, _ := n.d.find(req.VolumeId)
	v.mu.Lock()
	v.stopPrefetch = func() { // runs when the volume is closed, but its keeper has not stopped yet
		_, answer := v.attest(t.Context())
		v.secrets.edit(func(s *secrets.Set) {
			s.Fail(answer)
			must(v.secrets.folder.Sync())
		})
	}
	v.mu.Unlock()
	if err := n.stop(); err != nil {
		t.Fatal(err)
	}
	if got, err := os.ReadFile(filepath.Join(n.folder(req), secretsDir, "a")); string(got) != "first" {
		t.Errorf("the file has %q (%v), want the secret", got, err)
	}
}
