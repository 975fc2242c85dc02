package server_test

import (
	"crypto/tls"
	"crypto/x509"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/identities/issuance"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func createAccount(t *testing.T, c adminv1.ACMEClient, name string) (*adminv1.ACMEBinding, error) {
	return c.CreateACMEAccount(t.Context(), &adminv1.CreateACMEAccountRequest{Account: &adminv1.ACMEAccount{
		Name: name, SpiffeId: world.SecretsTD + "/" + name, DnsNames: []string{"a.test"}, Challenges: []string{"none"},
	}})
}

func TestACMEAccountsAndGuards(t *testing.T) {
	w, ctx := world.NewProviderWorld(t), t.Context() // which is at level 4
	operator := adminv1.NewACMEClient(w.AsConn(t, identity.AdminOperator))
	security := adminv1.NewACMEClient(w.AsConn(t, identity.AdminSecurity))
	guard := func() error {
		return servertest.ErrOf(w.Local.SetSecretPolicy(ctx, world.SecretPolicy("shop/a /pay read guarded")))
	}

	// An operator who has the key must not become the holder of a guarded ID.
	b, err := createAccount(t, operator, "pay")
	w.State.Must(err)
	w.State.Must(servertest.ErrOf(w.Server.ACME().Join(ctx, b.KeyId, identity.ACMEClient{ID: "c"})))
	servertest.WantCode(t, guard(), codes.FailedPrecondition, "acme account rekey pay")
	b.Account.Revision, b.Account.MaxClients = 0, 2
	w.State.Must(servertest.ErrOf(operator.UpdateACMEAccount(ctx, b.Account)))
	rekey := &adminv1.RekeyACMEAccountRequest{Name: "pay", KeepClients: true}
	w.State.Must(servertest.ErrOf(security.RekeyACMEAccount(ctx, rekey)))
	servertest.WantCode(t, guard(), codes.FailedPrecondition, "acme account rekey pay")
	rekey.KeepClients = false
	w.State.Must(servertest.ErrOf(security.RekeyACMEAccount(ctx, rekey)))
	w.State.Must(guard())

	for _, err := range []error{
		servertest.ErrOf(operator.RekeyACMEAccount(ctx, rekey)),
		servertest.ErrOf(operator.UpdateACMEAccount(ctx, b.Account)),
		servertest.ErrOf(operator.DeleteACMEAccount(ctx, &adminv1.DeleteACMEAccountRequest{Name: "pay"})),
		servertest.ErrOf(createAccount(t, operator, "pay")),
	} {
		servertest.WantCode(t, err, codes.PermissionDenied, "guarded")
	}
	w.State.Must(servertest.ErrOf(operator.GetACMEAccount(ctx, &adminv1.GetACMEAccountRequest{Name: "pay"})))
}

func TestACMECertificates(t *testing.T) {
	w, ctx := world.New(t).Start(t), t.Context()
	admin, service := adminv1.NewACMEClient(world.DialWith(t, w.Socket, insecure.NewCredentials())), w.Server.ACME()
	b, err := createAccount(t, admin, "shop")
	w.State.Must(err)
	w.State.Must(servertest.ErrOf(service.Join(ctx, b.KeyId, identity.ACMEClient{ID: "c"})))
	servertest.WantCode(t, servertest.ErrOf(admin.UpdateACMEAccount(ctx, b.Account)),
		codes.FailedPrecondition, "revision")
	b.Account.Revision, b.Account.SpiffeId = 0, world.SecretsTD+"/other"
	servertest.WantCode(t, servertest.ErrOf(admin.UpdateACMEAccount(ctx, b.Account)),
		codes.FailedPrecondition, "cannot change")

	key := w.Certificate(t, "/any")
	own, err := x509.ParseCertificate(key.Certificate[0])
	w.State.Must(err)
	order := issuance.ACMEOrder{Account: "shop", Client: "c", Names: []string{"a.test"}, Proofs: []string{"none"}}
	revision := w.State.Revision()
	c, err := service.Issue(ctx, order, own.PublicKey)
	w.State.Must(err)
	service.Fetched(c)
	if a, _ := w.State.ACMEAccount("shop"); a.Revision > revision {
		t.Error("the certificate has changed its account")
	}

	// A later certificate that the client never gets is no renewal.
	later := c.Holding
	later.IssuedAt, later.NotAfter = later.IssuedAt.Add(10*time.Hour), later.NotAfter.Add(10*time.Hour)
	w.State.Must(w.Services.Ledger.RecordHeld(later))
	findings := func(after time.Duration) (text string) {
		w.Ahead.Store(int64(after))
		defer w.Ahead.Store(0)
		var x checks.Report
		service.Examine(ctx, &x)
		for _, f := range x.Findings {
			text += f.What
		}
		return text
	}
	life := time.Until(c.NotAfter)
	early, late := findings(life/2), findings(life*4/5)
	if early != "" || !strings.Contains(late, "not being renewed") ||
		!strings.Contains(findings(life+time.Hour), "a.test expired") || findings(life+35*time.Hour) != "" {
		t.Errorf("at half its life: %q; later: %q", early, late)
	}

	// Nobody but a member reaches the other members' nonces.
	_, err = memberv1.NewACMEPeersClient(w.Dial(t, key)).Redeem(ctx, &memberv1.RedeemRequest{})
	servertest.WantCode(t, err, codes.PermissionDenied)

	// Another member may have the ID in admin.ids, and gives the certificate no role.
	leaf, err := x509.ParseCertificate(c.Chain[0])
	w.State.Must(err)
	other := world.New(t, func(c *server.Config) {
		c.AdminRoles = map[spiffeid.ID]identity.AdminRole{
			spiffeid.RequireFromString(world.SecretsTD + "/shop"): "reader",
		}
	}).Start(t)
	p, err := other.CA.PrepareX509(identity.Issuance{
		ID: c.ID, PublicKey: leaf.PublicKey, Basis: identity.BasisOfSerial(leaf.SerialNumber),
	})
	w.State.Must(err)
	svid, err := p.Issue()
	w.State.Must(err)
	conn := other.DialAdmin(t, &tls.Certificate{Certificate: svid.Chain, PrivateKey: key.PrivateKey})
	servertest.WantCode(t, servertest.ErrOf(adminv1.NewACMEClient(conn).ListACMEAccounts(ctx,
		&adminv1.ListACMEAccountsRequest{})), codes.PermissionDenied, "issued through ACME")
}

// A member that is cut off may sign for an account whose ID has since become a downstream cluster's.
func TestACMECertificateGetsNoAuthority(t *testing.T) {
	w := world.NewUpperCluster(t)
	w.DownstreamEntry(t, "/below")
	key, pub := servertest.NewKey(t)
	sign := func(b identity.Basis) error {
		id := spiffeid.RequireFromPath(w.TD, "/below")
		p, err := w.CA.PrepareX509(identity.Issuance{ID: id, PublicKey: key.Public(), Basis: b, Digests: w.Digests(id)})
		w.State.Must(err)
		svid, err := p.Issue()
		w.State.Must(err)
		c := downstreamv1.NewDownstreamClient(w.Dial(t, &tls.Certificate{Certificate: svid.Chain, PrivateKey: key}))
		return servertest.ErrOf(c.Sign(servertest.Context(t), &downstreamv1.SignRequest{PublicKey: pub}))
	}
	servertest.WantCode(t, sign(identity.Basis{identity.BasisACME}), codes.PermissionDenied, "issued through ACME")
	w.State.Must(sign(identity.Basis{}))
}
