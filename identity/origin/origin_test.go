package origin

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"math/big"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func records(generation uint64) Workload {
	return Workload{
		Entry: &identity.Entry{
			ID: "e", SPIFFEID: "spiffe://example.org/web", Selectors: []identity.Selector{"unix:uid:1"},
			AdminRole: identity.AdminReader, Generation: generation, PowerGeneration: generation,
		},
		Agent:     &identity.Agent{ID: "a", Generation: generation},
		Cluster:   &identity.KubeCluster{Name: "k", Kubeconfig: "in-cluster", Generation: generation},
		Selectors: []identity.Selector{"k8s:cluster:k", "k8s:node-name:n", "k8s:pod-uid:u"},
	}
}

func wantHex(t *testing.T, what string, got []byte, want string) {
	t.Helper()
	if hex.EncodeToString(got) != want {
		t.Errorf("SVIDs from before an upgrade would be refused: %s is %x, and was %s", what, got, want)
	}
}

// A member of the next release must recognise the tags in SVIDs that this one signed.
func TestBasisTagsStay(t *testing.T) {
	if got := digest(0, "prod", "node-1").tag(); got != 0xb9468f76 {
		t.Errorf("a node's tag is %x", got)
	}
	e := &identity.Entry{ID: "e1", SPIFFEID: "spiffe://example.org/web", Selectors: []identity.Selector{"k8s:ns:shop"}}
	if got := EntryTag(e); got != 0x0964c9 {
		t.Errorf("an entry's tag is %x", got)
	}
	before, since := records(0).Basis(), records(7).Basis()
	wantHex(t, "a pod's basis at generation zero", before[:], "79c813b1ca9781120bfe935e")
	wantHex(t, "a pod's basis", since[:], "798a035a3cda508c97eadf0a")
}

func TestDigestsStay(t *testing.T) {
	wantHex(t, "an admin's digests", records(7).Digests(),
		"aa8a035a6dcf357ecf963d424c8bc9db6809cd7497501c1483c5898c353165813cda508c1ae9c0054f74e9a08025a3b4"+
			"a729905485cf21a6dc565ef0130dc17c97eadf0aff4f384367db2e3e6badabfb")
}

// Members of two releases must agree on the binding that a session rests on.
func TestPersonBasisStays(t *testing.T) {
	basis := OfPerson(&identity.Provider{Name: "company", Issuer: "https://sso.example.org", Since: 7},
		&identity.RoleBinding{Name: "platform", Group: "platform-team", Role: identity.AdminReader, Since: 9})
	wantHex(t, "a person's basis", basis[:], "424ac25612006e8fc0a7923e")
}

func TestScopedBindingDigestStays(t *testing.T) {
	p := &identity.Provider{Name: "company", Issuer: "https://sso.example.org", Since: 7}
	b := &identity.RoleBinding{Name: "shop-team", Group: "shop", Scope: "shop", Since: 9}
	o := Origin{Basis: OfPerson(p, b), Digests: Join(BindingDigest(p, b))}
	wantHex(t, "a binding's digest", o.Digests, "c74fed1d423a9e817073cfd54abaa8e8")
	whole := *b
	whole.Scope = ""
	if !o.MayRestOn(b) || !o.RestsOn(p, b) || o.RestsOn(p, &whole) || OfPerson(p, &whole) == o.Basis {
		t.Error("the session does not rest on the scoped binding alone")
	}
}

func TestOriginNamesOneGeneration(t *testing.T) {
	issued := records(7)
	for _, o := range []Origin{{Basis: issued.Basis()}, {Basis: issued.Basis(), Digests: issued.Digests()}} {
		for generation, want := range map[uint64]bool{0: false, 7: true, 8: false} {
			now := records(generation)
			if o.IsEntry(now.Entry) != want || o.IsAgent(now.Agent) != want || o.IsPod(now.Cluster, "u") != want {
				t.Errorf("generation %d is not taken for the SVID's: want %t", generation, want)
			}
		}
	}
}

// A tag is short enough to be matched on purpose, and then the digests must decide.
func TestDigestsDecideBetweenEqualTags(t *testing.T) {
	first := map[uint32]*identity.Entry{}
	for n := uint64(1); ; n++ {
		twin := &identity.Entry{ID: "e", SPIFFEID: "spiffe://example.org/admin", Generation: n}
		own := first[EntryTag(twin)]
		if own == nil {
			first[EntryTag(twin)] = twin
			continue
		}
		w := Workload{Entry: own}
		if !(Origin{Basis: w.Basis()}).IsEntry(twin) {
			t.Error("the tags are not equal")
		}
		if o := (Origin{w.Basis(), w.Digests()}); o.IsEntry(twin) || !o.IsEntry(own) {
			t.Error("the digests do not tell the entries apart")
		}
		return
	}
}

// Certificates outlive an upgrade.
func TestACMEBasisStays(t *testing.T) {
	a := &identity.ACMEAccount{Name: "shop", Since: 7}
	basis := OfACME(AccountTag(a), "ab12", time.Unix(0x70000000, 0), 24*time.Hour)
	wantHex(t, "an ACME certificate's basis", basis[:], "44c471ccd937728370000000")
	c := &identity.ACMEClient{ID: "c", JoinedAt: time.Unix(0x60000000, 1), Generation: 9}
	basis = OfACME(ClientTag(a, c), "ab12", time.Unix(0x70000000, 0), identity.MaxACMETTL)
	wantHex(t, "the basis that names a client", basis[:], "44a05011d937729970000000")
}

func TestACMEValidity(t *testing.T) {
	now := time.Unix(1_800_000_000, 0)
	o := Origin{Basis: OfACME(1, "ab", now, time.Hour)}
	issued, life := o.Validity()
	if !issued.Equal(now) || life > time.Hour || life < 54*time.Minute || !o.IsAuthority("ab") || o.IsAuthority("cd") {
		t.Errorf("issued at %v for %v", issued, life)
	}
}

// A certificate with the extension is never taken for one from before it, whatever the extension holds.
func FuzzOfCertificate(f *testing.F) {
	basis := records(7).Basis()
	f.Add(basis.Serial(big.NewInt(1)).Bytes(), append([]byte{4, 16}, make([]byte, 16)...))
	f.Add([]byte{1}, []byte{4, 0})
	f.Add([]byte{}, []byte{5})
	f.Fuzz(func(t *testing.T, serial, value []byte) {
		c := &x509.Certificate{SerialNumber: new(big.Int).SetBytes(serial)}
		if OfCertificate(c).HasDigests() {
			t.Error("digests without the extension")
		}
		c.Extensions = []pkix.Extension{{Id: OID(), Value: value}}
		if !OfCertificate(c).HasDigests() {
			t.Error("the extension is ignored")
		}
	})
}
