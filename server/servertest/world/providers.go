package world

import (
	"crypto/tls"
	"crypto/x509"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
)

// Claims are those of a token.
type Claims = map[string]any

// ProviderWorld has the provider ci, and an entry that gives /ci/shop to the jobs of acme/shop.
type ProviderWorld struct {
	*SecretsWorld
	CI        *idptest.Issuer
	Providers adminv1.ProvidersClient
	Guest     *grpc.ClientConn
	Shop      *adminv1.Entry
}

// NewProviderWorld starts a ProviderWorld.
func NewProviderWorld(t *testing.T, edits ...func(*server.Config)) *ProviderWorld {
	w := worldWithoutProviders(t, edits...)
	w.State.Must(servertest.ErrOf(w.Add(nil)))
	w.Shop = w.CreateEntry(t, shopJobs())
	return w
}

func worldWithoutProviders(t *testing.T, edits ...func(*server.Config)) *ProviderWorld {
	w := &ProviderWorld{CI: idptest.New(t), SecretsWorld: NewSecretsWorld(t, edits...)}
	w.Providers, w.Guest = adminv1.NewProvidersClient(DialWith(t, w.Socket, insecure.NewCredentials())), w.Dial(t, nil)
	return w
}

func shopJobs() *adminv1.Entry {
	return &adminv1.Entry{
		Selectors: []string{"idp:name:ci", "idp:claim:repository:acme/shop"}, SpiffeId: SecretsTD + "/ci/shop",
	}
}

// Add registers or replaces ci.
func (w *ProviderWorld) Add(edit func(*adminv1.Provider)) (*adminv1.Provider, error) {
	p := &adminv1.Provider{Name: "ci", Issuer: w.CI.URL, CaPem: w.CI.CA, Require: []string{"repository_owner_id=4711"}}
	if edit != nil {
		edit(p)
	}
	ctx := Accepting(w.T.Context(), "any-tenant", "name-in-use") // tests drop conditions, and add a provider again
	return w.Providers.AddProvider(ctx, &adminv1.AddProviderRequest{Provider: p, Replace: true})
}

// SVID returns the first SVID for the token, with its Leaf.
func (w *ProviderWorld) SVID(token string) (*tls.Certificate, error) {
	key, public := servertest.NewKey(w.T)
	resp, err := workloadv1.NewWorkloadClient(w.Guest).IssueX509(w.T.Context(), &workloadv1.IssueX509Request{
		Requests: []*workloadv1.X509Request{{Evidence: &workloadv1.Evidence{Token: token}, PublicKey: public}},
	})
	if err != nil {
		return nil, err
	}
	der := resp.Results[0].Svids[0].Leaf
	leaf, err := x509.ParseCertificate(der)
	return &tls.Certificate{Certificate: append([][]byte{der}, resp.IssuerChain...), PrivateKey: key, Leaf: leaf}, err
}

func (w *ProviderWorld) MustSVID(token, path string) *tls.Certificate {
	w.T.Helper()
	c, err := w.SVID(token)
	if err != nil || c.Leaf.URIs[0].Path != path {
		w.T.Fatalf("want %s: got %v, %v", path, c, err)
	}
	return c
}

func (w *ProviderWorld) ReadBy(token string) (*secretv1.ReadSecretResponse, error) {
	return secretv1.NewBrokerClient(w.Guest).ReadSecret(w.T.Context(), &secretv1.ReadSecretRequest{
		Evidence: &workloadv1.Evidence{Token: token}, Get: &secretv1.GetRequest{Name: "shop/a"},
	})
}

// FollowEnd reads a stream until it ends.
func FollowEnd(stream FollowClient) error {
	for {
		if _, err := stream.Recv(); err != nil {
			return err
		}
	}
}
