package chaintrial

import (
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/newest"
	"countersign.io/countersign/internal/testing/roottest"
	"countersign.io/countersign/server/servertest"
)

// constraint encodes a rule that permits the organizations, and excludes those that follow a minus. A common name may
// follow a slash. It also has a rule for email addresses, which must be ignored.
func constraint(t testing.TB, names string) []byte {
	marshal := func(v any) []byte {
		der, err := asn1.Marshal(v)
		if err != nil {
			t.Fatal(err)
		}
		return der
	}
	var c struct {
		Permitted []subtree `asn1:"optional,tag:0"`
		Excluded  []subtree `asn1:"optional,tag:1"`
	}
	c.Permitted = []subtree{{asn1.RawValue{Class: asn1.ClassContextSpecific, Tag: 1, Bytes: []byte("example.org")}}}

	for _, name := range strings.Fields(names) {
		list := &c.Permitted
		if rest, excluded := strings.CutPrefix(name, "-"); excluded {
			list, name = &c.Excluded, rest
		}
		organization, common, _ := strings.Cut(name, "/")
		*list = append(*list, subtree{asn1.RawValue{
			Class: asn1.ClassContextSpecific, Tag: tagDirectoryName, IsCompound: true,
			Bytes: marshal(pkix.Name{Organization: []string{organization}, CommonName: common}.ToRDNSequence()),
		}})
	}
	return marshal(c)
}

// below returns a prepared authority under an intermediate with that constraint.
func below(t *testing.T, names string) *identity.Authority {
	root := roottest.New(t)
	sign := func(template *x509.Certificate) []byte {
		der, err := x509.CreateCertificate(rand.Reader, template, root.Certificate, root.PublicKey, root.Key)
		if err != nil {
			t.Fatal(err)
		}
		return der
	}
	middle := sign(&x509.Certificate{
		Subject:         pkix.Name{CommonName: "issuing"},
		ExtraExtensions: []pkix.Extension{{Id: oidNameConstraints, Value: constraint(t, names)}},
	})
	subject := pkix.Name{Organization: []string{identity.Organization}, CommonName: "example.org"}
	return &identity.Authority{
		ID: rand.Text(), State: identity.AuthorityPrepared, Cert: sign(&x509.Certificate{Subject: subject}),
		Chain: [][]byte{middle}, Roots: [][]byte{root.Raw},
	}
}

func TestConstraintsOnDirectoryNames(t *testing.T) {
	for _, c := range []struct {
		old, next, commonName string
		hashed, signs         bool
		want                  string // who fails
	}{
		{commonName: "web", hashed: true},
		{next: "Corp", want: "every X.509-SVID is"},
		{next: "Corp COUNTERSIGN"},
		{next: "-Corp", commonName: "web"},
		{next: "-Countersign", want: "every X.509-SVID is"},
		{next: "Countersign/example.org", want: "member m1"},
		{next: "Countersign", commonName: "web", want: "entry web"},
		{next: "Countersign", hashed: true, want: "x509_hashed_subject"},
		{old: "Corp", next: "Corp"},
		{old: "Corp", next: "Corp", signs: true, want: "every X.509-SVID is"},
		{old: "Countersign", next: "Countersign", commonName: "web"},
	} {
		m := newest.Member(t)
		m.State.Must(servertest.ErrOf(m.State.CreateEntry(t.Context(), m.Now, identity.Entry{
			ID: "web", SPIFFEID: "spiffe://example.org/web", CommonName: c.commonName,
			Selectors: []identity.Selector{"k8s:cluster:c1", "k8s:ns:shop"},
		})))
		trial := &Trial{Settings: Settings{HashedSubject: c.hashed}, State: m.State, Now: m.Self.Now}
		next := below(t, c.next)
		if c.signs {
			next.State = identity.AuthorityActive
		}

		got, err := trial.Try(t.Context(), below(t, c.old), next)
		if err != nil || (len(got) == 0) != (c.want == "") || !strings.Contains(fmt.Sprint(got), c.want) {
			t.Errorf("got the failures %v and the error %v, want %+v", got, err, c)
		}
	}
}

func FuzzSubjectRule(f *testing.F) {
	f.Add(constraint(f, "Corp Countersign/m1 -Corp/test"))
	f.Fuzz(func(t *testing.T, der []byte) {
		rule, err := parseSubjectRule(der)
		if err != nil {
			return
		}
		for _, name := range rule.excluded {
			if len(name) > 0 && rule.allows(name) {
				t.Errorf("the excluded name %q is allowed, want it rejected", name)
			}
		}
	})
}
