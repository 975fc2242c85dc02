package csi

import (
	"errors"
	"testing"

	"countersign.io/countersign/identity"
)

// Broker API section 3.1.3: a key and a UID must agree.
func TestFindPod(t *testing.T) {
	d := &Driver{volumes: map[string]*volume{}}
	for id, p := range map[string]pod{
		"a": {UID: "1", Namespace: "shop", Name: "web"}, "b": {UID: "1", Namespace: "shop", Name: "web"},
		"c": {UID: "2", Namespace: "shop", Name: "db"}, "d": {UID: "3", Namespace: "shop", Name: "db"},
	} {
		d.volumes[id] = newVolume(&wanted{ID: id, Pod: p})
	}
	for _, c := range []struct {
		namespace, name, uid, volume string
		err                          error
	}{
		{"shop", "web", "", "a", nil}, {"", "", "1", "a", nil}, {"shop", "db", "3", "d", nil},
		{"shop", "web", "2", "", identity.ErrNotFound}, {"bank", "web", "", "", identity.ErrNotFound},
		{"", "", "", "", identity.ErrNotFound}, {"shop", "db", "", "", identity.ErrUnavailable},
	} {
		attest, err := d.FindPod(c.namespace, c.name, c.uid)
		if !errors.Is(err, c.err) {
			t.Errorf("%+v: %v", c, err)
		} else if err == nil {
			if w, err := attest(t.Context()); err != nil || w.Key != d.volumes[c.volume].key {
				t.Errorf("%+v: another volume, or %v", c, err)
			}
		}
	}
}
