package authority

import (
	"encoding/pem"
	"slices"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/checks"
)

func TestRotationWaitsForADatabasesPrograms(t *testing.T) {
	r := newRotor(t)
	shop := rollout.Copy{Holder: rollout.Holder{Kind: rollout.Database, Name: "shop"}, Follows: true, Lag: "a program"}
	r.withHolders().Databases = func(*identity.Authority) []rollout.Copy { return []rollout.Copy{shop} }
	r.begin(x509Kind, func(*identity.Rotation) {})
	r.leadAfter(time.Hour)
	r.at(x509Kind, identity.RotationActivate)

	shop.Lag = ""
	r.leadAfter(ackSettle)
	r.at(x509Kind, identity.RotationDone)
}

func TestCopiesOfTheRootAreNamed(t *testing.T) {
	r := newRotor(t)
	asPEM := func(der []byte) []byte { return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}) }
	file, stranger := asPEM(r.Active(x509Kind).Cert), asPEM(newRotor(t).Active(x509Kind).Cert)
	l := r.withHolders()
	l.CAFiles = func() map[string][]byte { return map[string][]byte{"traces.ca_file": file, "tpm.ca_file": stranger} }
	l.Providers = func() []identity.Provider { return []identity.Provider{{Name: "ci", CAPEM: file}, {Name: "web"}} }
	expect := func(when string, want ...string) {
		t.Helper()
		x := &checks.Report{Now: r.Now}
		r.srv.examineCopies(x, true)
		var got []string
		for _, f := range x.Findings {
			got = append(got, f.Severity)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s, the findings are %v, want the severities %v", when, x.Findings, want)
		}
	}

	dry, err := r.srv.Rotate(t.Context(), &adminv1.RotateRequest{Kind: "x509", DryRun: true})
	r.State.Must(err)
	var named []string
	for _, h := range dry.Holders {
		if h.Todo != "" {
			named = append(named, h.Kind+" "+h.Name)
		}
	}
	if want := []string{"provider ci", "setting traces.ca_file"}; !slices.Equal(named, want) {
		t.Errorf("the dry run names %q, want %q", named, want)
	}
	expect("before a rotation", checks.Notice, checks.Notice)

	r.begin(x509Kind, func(*identity.Rotation) {})
	r.led(x509Kind)
	expect("with a prepared root", checks.Warning, checks.Warning)
	r.leadAfter(ackSettle)
	expect("once the new root signs", checks.Warning, checks.Warning)
	file = asPEM(r.Active(x509Kind).Cert)
	expect("after the repair", checks.Notice, checks.Notice)
}
