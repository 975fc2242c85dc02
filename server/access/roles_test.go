package access

import (
	"bytes"
	"crypto/x509"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

const (
	listedAdmin = "spiffe://example.org/listed" // an operator by the member's configuration
	entryAdmin  = "spiffe://example.org/admin"  // an operator by the entry "admin"
	ordinaryID  = "spiffe://example.org/web"
)

func withAdmins(t *testing.T) (*servertest.Member, *Service) {
	m := servertest.NewMember(t)
	m.State.Must(servertest.ErrOf(m.State.CreateEntry(t.Context(), m.Now, identity.Entry{
		ID: "admin", SPIFFEID: entryAdmin, AdminRole: identity.AdminOperator,
		Selectors: []identity.Selector{"agent:kind:x509pop", "unix:uid:0"},
	})))
	s, err := New(Config{
		Self: m.Self, State: m.State, Cluster: m.Cluster.View(), LooseForProvider: noneIsLoose,
		AdminRoles: map[spiffeid.ID]identity.AdminRole{spiffeid.RequireFromString(listedAdmin): identity.AdminOperator},
	})
	m.State.Must(err)
	return m, s
}

// withOldCluster has only Kubernetes clusters from before feature level 3, which may still match loose entries.
type withOldCluster struct{ *storetest.State }

func (withOldCluster) KubeCluster(name string) (*identity.KubeCluster, bool) {
	return &identity.KubeCluster{Name: name}, true
}

func TestWhichEntryMayGiveAnAdminID(t *testing.T) {
	const tight, loose, operator = "agent:kind:x509pop", "agent:kind:join_token", identity.AdminOperator
	m, s := withAdmins(t)
	for name, c := range map[string]struct {
		id       string
		selector identity.Selector
		entry    identity.Entry
		want     error
	}{
		"an ordinary ID":              {ordinaryID, loose, identity.Entry{}, nil},
		"an entry with the role":      {entryAdmin, tight, identity.Entry{AdminRole: operator}, nil},
		"an entry without the role":   {entryAdmin, tight, identity.Entry{}, identity.ErrDenied},
		"the role, by any join token": {entryAdmin, loose, identity.Entry{AdminRole: operator}, identity.ErrDenied},
		"a listed ID":                 {listedAdmin, tight, identity.Entry{}, nil},
		"listed, by any join token":   {listedAdmin, loose, identity.Entry{}, identity.ErrDenied},
		"listed, by a controller":     {listedAdmin, tight, identity.Entry{ManagedBy: "kind/k/a"}, identity.ErrDenied},
		"listed, by a template": {
			listedAdmin, tight, identity.Entry{SPIFFEID: "spiffe://example.org/{unix:user}"}, identity.ErrDenied,
		},
	} {
		if c.entry.SPIFFEID == "" {
			c.entry.SPIFFEID = c.id
		}
		c.entry.Selectors = []identity.Selector{c.selector}
		if err := s.CheckGrant(&c.entry, spiffeid.RequireFromString(c.id), c.entry.Selectors); !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
	}

	s, err := New(Config{
		Self: m.Self, State: withOldCluster{m.State}, Cluster: m.Cluster.View(), LooseForProvider: noneIsLoose,
	})
	m.State.Must(err)
	for selector, want := range map[identity.Selector]error{"k8s:ns:ops": nil, "idp:name:ci": identity.ErrDenied} {
		e := &identity.Entry{SPIFFEID: entryAdmin, AdminRole: operator, Selectors: []identity.Selector{selector}}
		err := s.CheckGrant(e, spiffeid.RequireFromString(entryAdmin), []identity.Selector{"k8s:cluster:old", selector})
		if !errors.Is(err, want) {
			t.Errorf("an entry with only %s, in an old cluster: got the error %v, want %v", selector, err, want)
		}
	}
}

func TestRequestRaisesTheRoleOfItsCall(t *testing.T) {
	const (
		deleteEntry = adminv1.Admin_DeleteEntry_FullMethodName
		evict       = adminv1.Admin_EvictAgent_FullMethodName
		revoke      = adminv1.Revocations_CreateRevocation_FullMethodName
	)
	m, s := withAdmins(t)
	agent := m.Node("a").ID
	m.State.Must(m.State.BanAgent(t.Context(), agent))
	block := &adminv1.CreateRevocationRequest{Id: ordinaryID, Block: durationpb.New(time.Hour)}
	for name, c := range map[string]struct {
		method  string
		request any
		want    identity.AdminRole
	}{
		"deleting an admin entry": {deleteEntry, &adminv1.NameRequest{Name: "admin"}, identity.AdminSecurity},
		"evicting an agent":       {evict, &adminv1.NameRequest{Name: agent}, ""},
		"lifting its ban":         {evict, &adminv1.NameRequest{Name: agent, Banned: true}, identity.AdminOperator},
		"revoking a workload":     {revoke, &adminv1.CreateRevocationRequest{Id: ordinaryID}, ""},
		"blocking it":             {revoke, block, identity.AdminOperator},
	} {
		if got, why := s.RoleFor(c.method, c.request); got != c.want {
			t.Errorf("%s: got the role %q (%s), want %q", name, got, why, c.want)
		}
	}
}

func TestAdminChangesOnlyUnderAnUntaintedAuthority(t *testing.T) {
	m, s := withAdmins(t)
	key, _ := servertest.NewKey(t)
	id := spiffeid.RequireFromString(listedAdmin)
	prepared, err := m.WithAuthorities().CA.PrepareX509(identity.Issuance{ID: id, PublicKey: key.Public()})
	m.State.Must(err)
	svid, err := prepared.Issue()
	m.State.Must(err)
	chain, err := x509.ParseCertificates(bytes.Join(svid.Chain, nil))
	m.State.Must(err)
	who := rpc.Caller{Kind: rpc.Remote, ID: id, Chain: &chain, Issued: svid.NotBefore, Expires: svid.NotAfter}
	check := func(what string, door authn.Door, want error) {
		t.Helper()
		v, err := s.Admit(t.Context(), who, door)
		if !errors.Is(err, want) || (err == nil && v.Role != identity.AdminOperator) {
			t.Errorf("%s: got the role %q and the error %v, want an operator or %v", what, v.Role, err, want)
		}
	}
	check("a change", authn.AdminChange, nil)
	m.State.EditAuthorities(func(a *identity.Authority) { a.State = identity.AuthorityTainted })
	check("a read under a tainted authority", authn.AdminRead, nil)
	check("a change under a tainted authority", authn.AdminChange, identity.ErrUnauthenticated)
}

func TestEveryDeclarationCountsWhateverTheRoleOfItsCall(t *testing.T) {
	_, s := withAdmins(t)
	for _, method := range allMethods() {
		name := fmt.Sprintf("/%s/%s", method.Parent().FullName(), method.Name())
		declared := declarationOf(name)
		if declared == nil {
			continue
		}
		_, readable := declared(nil)
		if got, _ := s.RoleFor(name, nil); (got == identity.AdminSecurity) == readable {
			t.Errorf("%s without a request: got the role %q, want security: %t", name, got, !readable)
		}
	}
}
