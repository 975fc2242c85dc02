package store

import (
	"bytes"
	"encoding/json"
	"os"
	"testing"

	"countersign.io/countersign/secrets/secret"
)

func TestLeaseDetailsSample(t *testing.T) {
	sample := bytes.TrimSpace(must[[]byte](t)(os.ReadFile("testdata/lease-level10.json")))
	var l secret.Lease
	if err := json.Unmarshal(sample, &l); err != nil || l.Check() != nil {
		t.Fatalf("reading the sample gives the errors %v and %v, want none", err, l.Check())
	}
	if again := must[[]byte](t)(json.Marshal(l)); !bytes.Equal(again, sample) {
		t.Errorf("the lease is stored again as %s, want %s", again, sample)
	}

	for _, one := range []secret.Lease{
		{RenewOnly: l.RenewOnly}, {Refusal: l.Refusal}, {Failure: l.Failure}, {Dropped: l.Dropped},
		{RoleOID: l.RoleOID},
	} {
		if got := leaseTable.needs(&one); got != level10 {
			t.Errorf("%+v needs level %d, want %d", one, got, level10)
		}
	}
}

func TestLeaseRootsSample(t *testing.T) {
	sample := bytes.TrimSpace(must[[]byte](t)(os.ReadFile("testdata/lease-level11.json")))
	var l secret.Lease
	if err := json.Unmarshal(sample, &l); err != nil || l.Roots != 12 {
		t.Fatalf("the sample has the roots of bundle %d (%v), want 12", l.Roots, err)
	}
	if got := leaseTable.needs(&l); got != level11 {
		t.Errorf("the sample needs level %d, want %d", got, level11)
	}
}
