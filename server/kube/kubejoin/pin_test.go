package kubejoin

import (
	"crypto"
	"crypto/x509"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/crosscert"
	"countersign.io/countersign/server/checks/finding"
)

// lineage returns n active roots, each cross-signed by the one before. They are six months apart and end with today's.
func (w *world) lineage(t *testing.T, n int) (all []identity.Authority) {
	t.Helper()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	const year = 365 * 24 * time.Hour
	var last crypto.Signer
	for i := range n {
		at := w.now.Add(time.Duration(i+1-n) * year / 2)
		a, der, err := ca.NewX509Authority(w.cfg.TrustDomain, identity.P256, year, at)
		must(err)
		key, err := x509.ParsePKCS8PrivateKey(der)
		must(err)
		if i > 0 {
			a.Vouched, err = ca.Vouch(&all[i-1], last, &a, at)
			must(err)
			must(ca.AddStop(&a, key.(crypto.Signer)))
		}
		a.State = identity.AuthorityActive
		all, last = append(all, a), key.(crypto.Signer)
	}
	return all
}

func (w *world) pinTo(a *identity.Authority) {
	w.set(func() { w.install(`"tokenSeconds": "86400", "caPin": "` + pinOf(a) + `"`) })
}

func TestCheckAndTheMetricAgreeOnAPin(t *testing.T) {
	const (
		old    = "notice: the agents' CA pin is for an earlier root"
		ending = "warning: the agents' CA pin will stop working at the next root rotation"
		ended  = "error: the agents' CA pin does not match"
	)
	w := newWorld(t)
	w.join(t)
	root, stranger := w.lineage(t, 6), w.lineage(t, 1)[0]
	for name, tc := range map[string]struct {
		pinned, active, prepared *identity.Authority
		want                     string
		faults                   int
	}{
		"current":               {&root[5], &root[5], nil, "", 0},
		"a bundle file":         {nil, &root[5], nil, "", 0},
		"two rotations":         {&root[0], &root[2], nil, old, 0},
		"the third is prepared": {&root[0], &root[2], &root[3], old, 0},
		"three rotations":       {&root[0], &root[3], nil, ending, 1},
		"three later rotations": {&root[2], &root[5], nil, ending, 1},
		"another pin is ending": {&root[3], &root[5], nil, old, 0},
		"the last is prepared":  {&root[0], &root[3], &root[4], ending, 1},
		"four rotations":        {&root[0], &root[4], nil, ended, 1},
		"after a taint":         {&root[5], &stranger, nil, ended, 1},
		"an unrelated root":     {&root[5], &root[5], &stranger, "set agent.caPin to " + pinOf(&stranger), 1},
	} {
		w.authorities = []identity.Authority{*tc.active}
		if tc.prepared != nil {
			w.authorities = append(w.authorities, *tc.prepared)
			w.authorities[1].State = identity.AuthorityPrepared
		}
		w.pinTo(tc.pinned)

		got := w.finding()
		if !strings.Contains(got, tc.want) || (got == "") != (tc.want == "") || w.PinFaults() != tc.faults {
			t.Errorf("%s: %d faults, and check says %q; want %d and %q", name, w.PinFaults(), got, tc.faults, tc.want)
		}
		if tc.faults > 0 && (!strings.Contains(got, "rebooted") || !strings.Contains(got, "sidecars and jobs")) {
			t.Errorf("%s: check says %q, want it to mention reboots, sidecars and jobs", name, got)
		}
	}
}

func TestAPinEndsWithTheRotationsOfAnUpstreamCluster(t *testing.T) {
	w := newWorld(t)
	w.join(t)
	root := w.lineage(t, 4)
	below := root[3] // only where its cross-certificates come from matters
	below.Roots, below.Vouched = [][]byte{below.Cert}, nil
	w.authorities, w.foreign = []identity.Authority{below}, []identity.Foreign{{CrossChains: crosscert.Chains(root)}}
	for i, want := range []string{"warning", "notice"} {
		w.pinTo(&root[i])
		if got := w.finding(); !strings.HasPrefix(got, want) {
			t.Errorf("with the pin of root %d, check says %q, want a %s", i, got, want)
		}
	}
}

func TestAnUnreadablePinCountsOnceItCouldEnd(t *testing.T) {
	w := newWorld(t)
	w.join(t)
	root := w.lineage(t, 4)
	w.set(func() { w.objects = nil })
	for faults, severity := range []string{"notice", "warning"} {
		w.authorities = []identity.Authority{root[2+faults]}
		all := w.Assess(t.Context(), w.facts)["edge"]
		last := all[len(all)-1]
		if last.Severity != severity || !strings.Contains(last.Problem, "permission") || w.PinFaults() != faults {
			t.Errorf("got %+v and %d faults, want a %s about a permission and %d", all, w.PinFaults(), severity, faults)
		}
	}
}

func TestWhenAPinIsRead(t *testing.T) {
	w := newWorld(t)
	w.join(t)
	root := w.lineage(t, 5)
	w.authorities = root[3:4]
	counts := func(when string, want int) {
		t.Helper()
		if err := w.readDuePins(t.Context()); err != nil || w.PinFaults() != want {
			t.Errorf("%s: %d faults and the error %v, want %d", when, w.PinFaults(), err, want)
		}
	}

	w.pinTo(&root[0])
	counts("at the start", 1)
	w.pinTo(&root[3])
	counts("without a reason to read", 1)
	w.pass(2 * time.Hour)
	if err := w.refresh(t.Context(), &w.KubeClusters()[0]); err != nil {
		t.Fatal(err)
	}
	counts("after a renewal", 0)

	w.pinTo(&root[0])
	w.RereadPins()
	counts("after a check at another member", 1)
	w.pinTo(&root[3])
	w.authorities = root[4:]
	counts("after a rotation", 0)

	w.pinTo(&root[1])
	w.RereadPins()
	w.set(func() { w.hiccup = true })
	if w.readDuePins(t.Context()) == nil {
		t.Error("a rejected request gave no error, so it would not be repeated")
	}
	counts("at the next attempt", 1)

	w.set(func() { w.objects["countersign-joined"] = "<html>" })
	all := w.Assess(t.Context(), w.facts)["edge"]
	if len(all) != 2 || all[0].Cause.Kind != finding.Effect || all[1].Cause.Kind != "" || w.PinFaults() != 1 {
		t.Errorf("in an outage, got %+v and %d faults; want the outage, and the pin apart from it", all, w.PinFaults())
	}

	w.k = identity.KubeCluster{Name: "other"}
	counts("after the cluster has left", 0)
}
