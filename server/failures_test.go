package server_test

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// keepAsking makes three calls, five seconds apart.
func keepAsking(w *world.World, ask func()) {
	for range 3 {
		w.Ahead.Add(int64(5 * time.Second))
		ask()
	}
}

// wantNotices requires the check's findings to be notices, each of which contains the text at its position.
func wantNotices(t *testing.T, w *world.World, conn *grpc.ClientConn, check string, want ...string) {
	t.Helper()
	if conn == nil {
		conn = world.DialWith(t, w.Socket, insecure.NewCredentials())
	}
	res, err := adminv1.NewCheckupClient(conn).Examine(t.Context(), &adminv1.ExamineRequest{})
	if err != nil || !slices.Contains(res.Examined, check) {
		t.Fatalf("examined %v with the error %v, want %s among them", res.GetExamined(), err, check)
	}

	var got []string
	for _, f := range res.Findings {
		if f.Check == check {
			got = append(got, fmt.Sprintf("%s %s: %s $ %s", f.Severity, f.Where, f.What, f.Command))
		}
	}
	matches := func(got, want string) bool { return strings.HasPrefix(got, "notice ") && strings.Contains(got, want) }
	if !slices.EqualFunc(got, want, matches) {
		t.Errorf("%s found %q, want notices with %q", check, got, want)
	}
}

func TestCheckNamesAProcessWithoutAnIdentity(t *testing.T) {
	w := world.New(t).Start(t)
	agent, cert := w.Agent(t, "host", "")
	conn := w.Dial(t, cert)
	allow := func(uid string) {
		w.CreateEntry(t, &adminv1.Entry{
			Selectors: []string{"agent:id:" + agent.ID, "unix:uid:" + uid}, SpiffeId: world.SecretsTD + "/" + uid,
		})
	}
	allow("1")
	keepAsking(w, func() { w.IssueOne(t, conn, world.UIDEvidence(1)) })
	wantNotices(t, w, nil, "refused-workloads")

	keepAsking(w, func() { world.WantError(t, w.IssueOne(t, conn, world.UIDEvidence(2)), codes.PermissionDenied) })
	wantNotices(t, w, nil, "refused-workloads", agent.ID+`: a process with "unix:uid:2" keeps asking for an identity, `+
		"but no entry matches it $ countersign entry explain -s agent:id:")

	allow("2")
	wantNotices(t, w, nil, "refused-workloads")
}

func TestCheckNamesAWorkloadWithoutItsSecret(t *testing.T) {
	w := world.NewSecretsWorld(t)
	w.Put("bank/a", 0)
	keepAsking(w.World, func() {
		w.Want(1, "shop/a", "", codes.OK)
		w.Want(1, "shop/b", "", codes.NotFound)
		w.Want(1, "bank/a", "", codes.PermissionDenied)
	})
	denied := "$ countersign secret policy check bank/a --id " + world.SecretsTD + "/uid/1"
	missing := `not found: secret shop/b" $ countersign secret list shop/`
	wantNotices(t, w.World, nil, "refused-workloads", denied, missing)

	w.Policy("bank/ /uid/* read")
	wantNotices(t, w.World, nil, "refused-workloads", missing)
	w.Put("shop/b", 0)
	wantNotices(t, w.World, nil, "refused-workloads")
}

func TestCheckNamesAWorkloadThatWaitsForItsSecret(t *testing.T) {
	w := world.NewSecretsWorld(t)
	stream, err := w.Broker.Changes(servertest.Context(t))
	w.State.Must(err)
	send := func(req *secretv1.ChangesRequest) {
		w.State.Must(stream.Send(req))
		w.State.Must(servertest.ErrOf(stream.Recv()))
	}
	send(&secretv1.ChangesRequest{Watch: []string{"bank/a", "shop/a", "shop/b", "shop/c"}})

	// Neither a single read nor a name that nobody watches is a reason for a notice.
	w.State.Must(servertest.ErrOf(w.Broker.ReadSecret(t.Context(), &secretv1.ReadSecretRequest{
		Evidence: world.UIDEvidence(2), Get: &secretv1.GetRequest{Name: "bank/a"}, OneOff: true,
	})))
	w.Want(1, "shop/a", "", codes.OK)
	w.Want(1, "shop/unwatched", "", codes.NotFound)
	wantNotices(t, w.World, nil, "refused-workloads")

	w.Want(1, "bank/a", "", codes.PermissionDenied)
	w.Want(1, "shop/b", "", codes.NotFound)
	w.Want(1, "shop/c", "", codes.NotFound)
	w.Ahead.Add(int64(2 * time.Minute))
	wantNotices(t, w.World, nil, "refused-workloads", "bank/a", "shop/b", "shop/c")

	send(&secretv1.ChangesRequest{Forget: []string{"shop/c"}, Watch: []string{"other"}})
	wantNotices(t, w.World, nil, "refused-workloads", "bank/a", "shop/b")
	w.Put("shop/b", 0)
	wantNotices(t, w.World, nil, "refused-workloads", "bank/a")

	w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"agent:id:" + w.Node.ID}, SpiffeId: world.SecretsTD + "/bank"})
	wantNotices(t, w.World, nil, "refused-workloads")
}

func TestTeamSeesOnlyItsOwnRefusals(t *testing.T) {
	w := world.NewScopeWorld(t)
	broker := secretv1.NewBrokerClient(w.Dial(t, nil))
	read := func(token, name string) {
		broker.ReadSecret(t.Context(), &secretv1.ReadSecretRequest{
			Evidence: &workloadv1.Evidence{Token: token}, Get: &secretv1.GetRequest{Name: name},
		})
	}
	keepAsking(w.World, func() {
		read(w.PodToken(t, world.Pod{Namespace: "shop"}), "shop/key")
		read(w.PodToken(t, world.Pod{Namespace: "payroll"}), "payroll/key")
		read(w.PodToken(t, world.Pod{Namespace: "shop", Audience: "other"}), "shop/key")
	})

	wantNotices(t, w.World, nil, "refused-workloads", "payroll/key", "shop/key", "address 127.0.0.1")
	wantNotices(t, w.World, w.AsScoped("reader@shop"), "refused-workloads",
		"workload "+world.SecretsTD+"/ns/shop/sa/web")
}

func TestCheckNamesEvictedAndWipedMachines(t *testing.T) {
	w := world.New(t).Start(t)
	agent, cert := w.Agent(t, "host", "")
	w.State.Must(servertest.ErrOf(w.Admin(t).EvictAgent(t.Context(), &adminv1.NameRequest{Name: agent.ID})))
	join := func(token string) error {
		_, key := servertest.NewKey(t)
		return servertest.ErrOf(world.Attest(t, w.Dial(t, nil), &nodev1.AttestRequest_Begin{
			PublicKey: key, Evidence: &nodev1.AttestRequest_Begin_JoinToken{JoinToken: token},
		}))
	}
	keepAsking(w, func() {
		_, err := w.OpenSync(t, w.Dial(t, cert)).Stream.Recv()
		servertest.WantCode(t, err, codes.PermissionDenied, "no longer registered")
		servertest.WantCode(t, join(strings.Repeat("A", 43)), codes.Unauthenticated)
	})
	wantNotices(t, w, nil, "refused-agents", "agent "+agent.ID, "address 127.0.0.1")

	w.Ahead.Add(int64(2 * time.Minute))
	wantNotices(t, w, nil, "refused-agents")
}

func TestCheckNamesAnAgentThatDistrustsTheMember(t *testing.T) {
	var w *world.World
	noted := make(chan struct{}, 8)
	w = world.NewOn(t, rpc.ListenConfig{Distrusted: func(from netip.Addr) {
		w.Server.NoteDistrust(from)
		noted <- struct{}{}
	}})
	w.Start(t)
	distrust := func(protocol string) {
		wrongPin := errors.New("wrong pin")
		_, err := tls.Dial("tcp", w.Port.Addr().String(), &tls.Config{
			NextProtos: []string{protocol}, InsecureSkipVerify: true,
			VerifyConnection: func(tls.ConnectionState) error { return wrongPin },
		})
		if !errors.Is(err, wrongPin) {
			t.Fatalf("the handshake ended with %v, want %v", err, wrongPin)
		}
	}

	distrust("h2") // as a browser or a scanner does
	servertest.Eventually(t, "the member has seen it", func() bool {
		return strings.Contains(w.Log.String(), "TLS handshake failed")
	})
	keepAsking(w, func() {
		distrust(api.ALPNAttest)
		<-noted
	})
	if len(noted) != 0 {
		t.Error("a caller that did not want to attest was noted")
	}
	wantNotices(t, w, nil, "refused-agents", "does not trust the member's certificate")
}

func TestCheckNamesALabelThatNoAgentHas(t *testing.T) {
	w := world.New(t).Start(t)
	const label = "agent:label:role:web"
	e := w.CreateEntry(t, &adminv1.Entry{Selectors: []string{label, "unix:uid:1"}, SpiffeId: world.SecretsTD + "/web"})
	if len(e.Warnings) != 0 {
		t.Errorf("creating the entry warns %q, want no warning", e.Warnings)
	}
	wantNotices(t, w, nil, "agent-labels", "entry "+e.Id)

	agent, _ := w.Agent(t, "host", "")
	agent.Selectors = identity.SortSelectors(append(agent.Selectors, label))
	w.State.Must(servertest.ErrOf(w.State.PutAgent(t.Context(), agent)))
	wantNotices(t, w, nil, "agent-labels")
}
