package identities_test

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// Strangers are told what kind of fault it is, and nothing of what is registered; agents and the log get all of it.
func TestStrangersAreNotToldWhatIsRegistered(t *testing.T) {
	var stopped atomic.Pointer[time.Time]
	w := world.New(t, func(c *server.Config) {
		c.Now = func() time.Time {
			if at := stopped.Load(); at != nil {
				return *at
			}
			return time.Now()
		}
	}).Start(t)
	w.RegisterCluster(t)
	_, cert := w.Agent(t, "a1", "node-1")
	_, pub := servertest.NewKey(t)
	guests, conn := w.Dial(t, nil), w.Dial(t, cert)
	register := func(edit func(*identity.KubeCluster)) {
		t.Helper()
		k, _ := w.State.KubeCluster(world.Cluster)
		c := *k
		c.Audience = "our-own-audience"
		edit(&c)
		if err := w.Pods.SetClusters([]identity.KubeCluster{c}); err != nil &&
			!errors.Is(err, identity.ErrUnavailable) {
			t.Fatal(err)
		}
	}
	check := func(name, token string, code codes.Code, class string, full ...string) {
		t.Helper()
		ev := &workloadv1.Evidence{Token: token}
		_, x509 := workloadv1.NewWorkloadClient(guests).IssueX509(servertest.Context(t),
			&workloadv1.IssueX509Request{Requests: []*workloadv1.X509Request{{PublicKey: pub, Evidence: ev}}})
		_, jwt := workloadv1.NewWorkloadClient(guests).IssueJWT(servertest.Context(t),
			&workloadv1.IssueJWTRequest{Evidence: ev, Audience: []string{"db"}})
		_, node := world.Attest(t, guests, world.ByKube(token, "", pub))
		for way, err := range map[string]error{"X.509": x509, "JWT": jwt, "attest": node} {
			if status.Code(err) != code || !strings.Contains(err.Error(), class) {
				t.Errorf("%s, %s: %v: want %v and %q", name, way, err, code, class)
				continue
			}
			for _, said := range append([]string{"our-own", ".kubeconfig", "c1"}, full...) {
				if strings.Contains(err.Error(), said) {
					t.Errorf("%s, %s: a stranger is told %q: %v", name, way, said, err)
				}
			}
			_, at, ok := strings.Cut(err.Error(), "see the member's log, request at ")
			if !ok || !strings.Contains(w.Log.String(), "request_at="+at) {
				t.Errorf("%s, %s: %v: it does not lead to the log's line", name, way, err)
			}
		}
		world.WantError(t, w.IssueOne(t, conn, ev), code, full...)
		for _, said := range full {
			if !strings.Contains(w.Log.String(), strings.ReplaceAll(said, `"`, `\"`)) {
				t.Errorf("%s: the log does not say %q", name, said)
			}
		}
		w.WantNoSecrets(t, nil, token)
	}
	// Each check takes three of the twenty log lines that strangers may cause at once.
	register(func(*identity.KubeCluster) {})
	ours := w.PodToken(t, world.Pod{Audience: "our-own-audience"})
	check("expired", w.PodToken(t, world.Pod{Audience: "our-own-audience", Lifetime: -time.Hour}),
		codes.Unauthenticated,
		"expired", "ago")
	check("wrong audience", w.PodToken(t, world.Pod{Audience: "vault"}), codes.Unauthenticated, "wrong audience",
		`"our-own-audience"`)
	check("wrong signature", ours[:len(ours)-8]+"AAAAAAAA", codes.Unauthenticated, "not signed", `"k1"`, `"c1"`)
	check("garbage", "a.b.c", codes.InvalidArgument, "not a well-formed token", "JWS")
	register(func(k *identity.KubeCluster) { k.Issuer = "https://other.test" })
	check("unknown issuer", ours, codes.Unauthenticated, "issuer is unknown", "is not registered for that cluster")
	register(func(k *identity.KubeCluster) { k.TokenReview, k.Kubeconfig = true, "/nowhere/our-own.kubeconfig" })
	check("API server out of reach", ours, codes.Unavailable, "Try again", "/nowhere/our-own.kubeconfig")

	now := time.Now()
	stopped.Store(&now) // so strangers earn no new lines
	for range 100 {
		w.Services.RPC.Report(rpc.Caller{Kind: rpc.Guest}, "/x", identity.ErrDenied)
	}
	_, err := world.Attest(t, guests, world.ByKube(ours, "", pub))
	servertest.WantCode(t, err, codes.Unavailable, "the reason was not logged")
}
