package server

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
	"countersign.io/countersign/server/rpc"
	"countersign.io/countersign/server/servertest"
)

// keepAsking makes three calls, five seconds apart.
func (w *world) keepAsking(ask func()) {
	for range 3 {
		w.ahead.Add(int64(5 * time.Second))
		ask()
	}
}

// wantNotices requires the check's findings to be notices, each of which contains the text at its position.
func (w *world) wantNotices(t *testing.T, conn *grpc.ClientConn, check string, want ...string) {
	t.Helper()
	if conn == nil {
		conn = dialWith(t, w.socket, insecure.NewCredentials())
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
	w := newWorld(t).start(t)
	agent, cert := w.agent(t, "host", "")
	conn := w.dial(t, cert)
	allow := func(uid string) {
		w.createEntry(t, &adminv1.Entry{
			Selectors: []string{"agent:id:" + agent.ID, "unix:uid:" + uid}, SpiffeId: secretsTD + "/" + uid,
		})
	}
	allow("1")
	w.keepAsking(func() { w.issueOne(t, conn, uidEvidence(1)) })
	w.wantNotices(t, nil, "refused-workloads")

	w.keepAsking(func() { wantError(t, w.issueOne(t, conn, uidEvidence(2)), codes.PermissionDenied) })
	w.wantNotices(t, nil, "refused-workloads", agent.ID+`: a process with "unix:uid:2" keeps asking for an identity, `+
		"but no entry matches it $ countersign entry explain -s agent:id:")

	allow("2")
	w.wantNotices(t, nil, "refused-workloads")
}

func TestCheckNamesAWorkloadWithoutItsSecret(t *testing.T) {
	w := newSecretsWorld(t)
	w.put("bank/a", 0)
	w.keepAsking(func() {
		w.want(1, "shop/a", "", codes.OK)
		w.want(1, "shop/b", "", codes.NotFound)
		w.want(1, "bank/a", "", codes.PermissionDenied)
	})
	denied := "$ countersign secret policy check bank/a --id " + secretsTD + "/uid/1"
	missing := `not found: secret shop/b" $ countersign secret list shop/`
	w.wantNotices(t, nil, "refused-workloads", denied, missing)

	w.policy("bank/ /uid/* read")
	w.wantNotices(t, nil, "refused-workloads", missing)
	w.put("shop/b", 0)
	w.wantNotices(t, nil, "refused-workloads")
}

func TestCheckNamesAWorkloadThatWaitsForItsSecret(t *testing.T) {
	w := newSecretsWorld(t)
	stream, err := w.broker.Changes(servertest.Context(t))
	w.state.Must(err)
	send := func(req *secretv1.ChangesRequest) {
		w.state.Must(stream.Send(req))
		w.state.Must(servertest.ErrOf(stream.Recv()))
	}
	send(&secretv1.ChangesRequest{Watch: []string{"bank/a", "shop/a", "shop/b", "shop/c"}})

	// Neither a single read nor a name that nobody watches is a reason for a notice.
	w.state.Must(servertest.ErrOf(w.broker.ReadSecret(t.Context(), &secretv1.ReadSecretRequest{
		Evidence: uidEvidence(2), Get: &secretv1.GetRequest{Name: "bank/a"}, OneOff: true,
	})))
	w.want(1, "shop/a", "", codes.OK)
	w.want(1, "shop/unwatched", "", codes.NotFound)
	w.wantNotices(t, nil, "refused-workloads")

	w.want(1, "bank/a", "", codes.PermissionDenied)
	w.want(1, "shop/b", "", codes.NotFound)
	w.want(1, "shop/c", "", codes.NotFound)
	w.ahead.Add(int64(2 * time.Minute))
	w.wantNotices(t, nil, "refused-workloads", "bank/a", "shop/b", "shop/c")

	send(&secretv1.ChangesRequest{Forget: []string{"shop/c"}, Watch: []string{"other"}})
	w.wantNotices(t, nil, "refused-workloads", "bank/a", "shop/b")
	w.put("shop/b", 0)
	w.wantNotices(t, nil, "refused-workloads", "bank/a")

	w.createEntry(t, &adminv1.Entry{Selectors: []string{"agent:id:" + w.node.ID}, SpiffeId: secretsTD + "/bank"})
	w.wantNotices(t, nil, "refused-workloads")
}

func TestTeamSeesOnlyItsOwnRefusals(t *testing.T) {
	w := newScopeWorld(t)
	broker := secretv1.NewBrokerClient(w.dial(t, nil))
	read := func(token, name string) {
		broker.ReadSecret(t.Context(), &secretv1.ReadSecretRequest{
			Evidence: &workloadv1.Evidence{Token: token}, Get: &secretv1.GetRequest{Name: name},
		})
	}
	w.keepAsking(func() {
		read(w.podToken(t, pod{ns: "shop"}), "shop/key")
		read(w.podToken(t, pod{ns: "payroll"}), "payroll/key")
		read(w.podToken(t, pod{ns: "shop", aud: "other"}), "shop/key")
	})

	w.wantNotices(t, nil, "refused-workloads", "payroll/key", "shop/key", "address 127.0.0.1")
	w.wantNotices(t, w.asScoped("reader@shop"), "refused-workloads", "workload "+secretsTD+"/ns/shop/sa/web")
}

func TestCheckNamesEvictedAndWipedMachines(t *testing.T) {
	w := newWorld(t).start(t)
	agent, cert := w.agent(t, "host", "")
	w.state.Must(servertest.ErrOf(w.admin(t).EvictAgent(t.Context(), &adminv1.NameRequest{Name: agent.ID})))
	join := func(token string) error {
		_, key := servertest.NewKey(t)
		return servertest.ErrOf(attest(t, w.dial(t, nil), &nodev1.AttestRequest_Begin{
			PublicKey: key, Evidence: &nodev1.AttestRequest_Begin_JoinToken{JoinToken: token},
		}))
	}
	w.keepAsking(func() {
		_, err := w.openSync(t, w.dial(t, cert)).stream.Recv()
		servertest.WantCode(t, err, codes.PermissionDenied, "no longer registered")
		servertest.WantCode(t, join(strings.Repeat("A", 43)), codes.Unauthenticated)
	})
	w.wantNotices(t, nil, "refused-agents", "agent "+agent.ID, "address 127.0.0.1")

	w.ahead.Add(int64(2 * time.Minute))
	w.wantNotices(t, nil, "refused-agents")
}

func TestCheckNamesAnAgentThatDistrustsTheMember(t *testing.T) {
	var w *world
	noted := make(chan struct{}, 8)
	w = newWorldOn(t, rpc.ListenConfig{Distrusted: func(from netip.Addr) {
		w.srv.NoteDistrust(from)
		noted <- struct{}{}
	}})
	w.start(t)
	distrust := func(protocol string) {
		wrongPin := errors.New("wrong pin")
		_, err := tls.Dial("tcp", w.port.Addr().String(), &tls.Config{
			NextProtos: []string{protocol}, InsecureSkipVerify: true,
			VerifyConnection: func(tls.ConnectionState) error { return wrongPin },
		})
		if !errors.Is(err, wrongPin) {
			t.Fatalf("the handshake ended with %v, want %v", err, wrongPin)
		}
	}

	distrust("h2") // as a browser or a scanner does
	servertest.Eventually(t, "the member has seen it", func() bool {
		return strings.Contains(w.log.String(), "TLS handshake failed")
	})
	w.keepAsking(func() {
		distrust(api.ALPNAttest)
		<-noted
	})
	if len(noted) != 0 {
		t.Error("a caller that did not want to attest was noted")
	}
	w.wantNotices(t, nil, "refused-agents", "does not trust the member's certificate")
}

func TestCheckNamesALabelThatNoAgentHas(t *testing.T) {
	w := newWorld(t).start(t)
	const label = "agent:label:role:web"
	e := w.createEntry(t, &adminv1.Entry{Selectors: []string{label, "unix:uid:1"}, SpiffeId: secretsTD + "/web"})
	if len(e.Warnings) != 0 {
		t.Errorf("creating the entry warns %q, want no warning", e.Warnings)
	}
	w.wantNotices(t, nil, "agent-labels", "entry "+e.Id)

	agent, _ := w.agent(t, "host", "")
	agent.Selectors = identity.SortSelectors(append(agent.Selectors, label))
	w.state.Must(servertest.ErrOf(w.state.PutAgent(t.Context(), agent)))
	w.wantNotices(t, nil, "agent-labels")
}
