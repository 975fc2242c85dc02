package server_test

import (
	"crypto/tls"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// podCertificate has a member issue the pod's SVID over the connection, so that it records where it came from.
func podCertificate(t *testing.T, w *world.World, conn *grpc.ClientConn, p world.Pod) *tls.Certificate {
	t.Helper()
	key, pub := servertest.NewKey(t)
	res, err := workloadv1.NewWorkloadClient(conn).IssueX509(servertest.Context(t), &workloadv1.IssueX509Request{
		Requests: []*workloadv1.X509Request{{Evidence: &workloadv1.Evidence{Token: w.PodToken(t, p)}, PublicKey: pub}},
	})
	if err != nil || len(res.Results[0].Svids) != 1 {
		t.Fatalf("%v, %v", res, err)
	}
	return &tls.Certificate{
		Certificate: append([][]byte{res.Results[0].Svids[0].Leaf}, res.IssuerChain...), PrivateKey: key,
	}
}

func TestBannedMachineIsNoAdmin(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	ctx := servertest.Context(t)
	w.AdminEntry(t, "/boss", identity.AdminOperator)
	on := func(node string, agent *tls.Certificate) adminv1.AdminClient {
		cert := podCertificate(t, w, w.Dial(t, agent), world.Pod{Namespace: "ops", Account: "boss", Node: node})
		return adminv1.NewAdminClient(w.DialAdmin(t, cert))
	}
	status := func(c adminv1.AdminClient) error { _, err := c.Status(ctx, &adminv1.Empty{}); return err }
	banned, cert1 := w.Agent(t, "a1", "node-1")
	evicted, cert2 := w.Agent(t, "a2", "node-2")
	_, cert3 := w.Agent(t, "a3", "node-3")
	onBanned, beside, onEvicted := on("node-1", cert1), on("node-1", nil), on("node-2", cert2)
	others := []adminv1.AdminClient{on("node-3", cert3), on("node-3", nil)}
	for _, c := range append(others, onBanned, beside, onEvicted) {
		w.State.Must(status(c))
	}

	_, err := w.Admin(t).BanAgent(ctx, &adminv1.NameRequest{Name: banned.ID})
	w.State.Must(err)
	for _, c := range []adminv1.AdminClient{onBanned, beside} {
		_, err := c.EvictAgent(ctx, &adminv1.NameRequest{Name: banned.ID, Banned: true})
		servertest.WantCode(t, err, codes.PermissionDenied, "banned")
	}

	_, err = w.Admin(t).EvictAgent(ctx, &adminv1.NameRequest{Name: evicted.ID})
	w.State.Must(err)
	servertest.WantCode(t, status(onEvicted), codes.PermissionDenied, "evicted")
	for _, c := range others {
		w.State.Must(status(c))
	}
}

func TestBannedMachineGetsNoAuthority(t *testing.T) {
	w := world.NewUpperCluster(t)
	w.RegisterCluster(t)
	ctx := servertest.Context(t)
	w.DownstreamEntry(t, "/below")
	agent, cert := w.Agent(t, "a1", "node-1")
	svid := podCertificate(t, w, w.Dial(t, cert), world.Pod{Namespace: "ca", Account: "below", Node: "node-1"})
	below := downstreamv1.NewDownstreamClient(w.Dial(t, svid))
	_, pub := servertest.NewKey(t)
	_, err := below.Sign(ctx, &downstreamv1.SignRequest{PublicKey: pub})
	w.State.Must(err)
	_, err = w.Admin(t).BanAgent(ctx, &adminv1.NameRequest{Name: agent.ID})
	w.State.Must(err)
	_, err = below.Sign(ctx, &downstreamv1.SignRequest{PublicKey: pub})
	servertest.WantCode(t, err, codes.PermissionDenied, "banned")
}
