package world

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/seal"
)

const (
	SecretValue = "correct-horse-battery"
	SecretsTD   = "spiffe://example.org"
)

// SecretsWorld has an agent whose processes are /uid/N, and which may read and list shop/.
type SecretsWorld struct {
	*World
	T      testing.TB
	Local  adminv1.SecretsClient
	Broker secretv1.BrokerClient
	Issuer workloadv1.WorkloadClient
	Node   identity.Agent
	Entry  *adminv1.Entry
	Jumped atomic.Int64 // the part of World.Ahead that is no passing of time
}

// NewSecretsWorld starts a SecretsWorld.
func NewSecretsWorld(t testing.TB, edits ...func(*server.Config)) *SecretsWorld {
	w := &SecretsWorld{T: t}
	w.World = New(t, append(edits, func(c *server.Config) {
		ring, err := seal.NewKeyring()
		StoreOf(c).Must(err)
		c.Sealing.Seal, c.Sealing.Open = func(plain, ad []byte) ([]byte, error) {
			if strings.Contains(string(ad), "secret") {
				return ring.Seal(plain, ad)
			}
			return servertest.FakeSeal(plain, ad)
		}, ring.Open
		uptime := c.Clock.Uptime
		c.Clock.Uptime = func() time.Duration { return uptime() - time.Duration(w.Jumped.Load()) }
	})...).Start(t)
	node, cert := w.Agent(t, "host", "")
	conn := w.Dial(t, cert)
	w.Node, w.Broker, w.Issuer = node, secretv1.NewBrokerClient(conn), workloadv1.NewWorkloadClient(conn)
	w.Local = adminv1.NewSecretsClient(DialWith(t, w.Socket, insecure.NewCredentials()))
	w.Entry = w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"agent:id:" + node.ID}, SpiffeId: SecretsTD + "/uid/{unix:uid}",
	})
	w.Policy("shop/ /uid/* read,list")
	w.Put("shop/a", 0)
	return w
}

// SecretPolicy reads "PREFIX PATH CAPABILITIES", followed by any of "deny" and "guarded".
func SecretPolicy(text string) *adminv1.SecretPolicy {
	f := strings.Fields(text)
	return &adminv1.SecretPolicy{
		Prefix: f[0], Id: SecretsTD + f[1], Can: strings.Split(f[2], ","),
		Deny: slices.Contains(f, "deny"), Guarded: slices.Contains(f, "guarded"),
	}
}

func (w *SecretsWorld) Policy(text string) (warnings string) {
	w.T.Helper()
	resp, err := w.Local.SetSecretPolicy(w.T.Context(), SecretPolicy(text))
	w.State.Must(err)
	return strings.Join(resp.Warnings, "\n")
}

func (w *SecretsWorld) Put(name string, ttl int64) {
	w.T.Helper()
	w.State.Must(servertest.ErrOf(w.Local.PutSecret(w.T.Context(),
		&secretv1.PutRequest{Name: name, Value: []byte(SecretValue), TtlSeconds: ttl})))
}

// UIDEvidence returns what an agent says about a process of this user.
func UIDEvidence(uid int) *workloadv1.Evidence {
	return &workloadv1.Evidence{Selectors: []string{fmt.Sprint("unix:uid:", uid)}}
}

func (w *SecretsWorld) Read(uid int, name, have string) (*secretv1.ReadSecretResponse, error) {
	return w.Broker.ReadSecret(w.T.Context(),
		&secretv1.ReadSecretRequest{Evidence: UIDEvidence(uid), Get: &secretv1.GetRequest{Name: name}, Have: have})
}

// Want requires the value, or a refusal with the code.
func (w *SecretsWorld) Want(uid int, name, have string, code codes.Code) *secretv1.ReadSecretResponse {
	w.T.Helper()
	resp, err := w.Read(uid, name, have)
	if err != nil || codes.Code(resp.Refused.GetCode()) != code || (resp.Secret != nil) != (code == codes.OK) ||
		(code == codes.OK && !resp.Unchanged && string(resp.Secret.Value) != SecretValue) {
		w.T.Fatalf("reading %s as uid %d: %v, %v; want %v", name, uid, resp, err, code)
	}
	return resp
}
