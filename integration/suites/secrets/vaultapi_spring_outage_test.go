//go:build integration

package secrets

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	authv1 "k8s.io/api/authentication/v1"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// springTerm is long enough for a third of it to matter, since Spring renews a minute before the announced expiry.
const springTerm = 180 * time.Second

// springApp is an unmodified Spring Cloud Vault application with a login.
type springApp struct {
	*harness.DBWorld
	port *vaultPort
	log  *harness.Lines
}

func newSpringApp(t *testing.T, settings string) *springApp {
	t.Parallel()
	v := newVaultPortWith(t, fmt.Sprintf("token_ttl: %v, token_max_ttl: 720h, %s", springTerm, settings))
	w := &harness.DBWorld{World: v.World}
	w.Db = harness.NewSQLServer(w, dblogin.PostgreSQL)
	w.Db.Empower()
	v.MustAdmin(w.Db.Add("shop", "--max-ttl", "720h")...)
	v.MustAdmin("secret", "policy", "set", "database/shop", "--can", "read",
		"--id", "spiffe://"+harness.TrustDomain+"/ns/shop/*")
	return &springApp{w, v, harness.NewLines()}
}

// start returns a time by which the first term of the application's login is over.
func (a *springApp) start(properties ...string) time.Time {
	const vault = "--spring.cloud.vault."
	argv := []string{
		"java", "-XX:TieredStopAtLevel=1", "-cp", cluster.Tool("spring") + "/*",
		"testdata/vaultclients/spring/Outage.java", a.port.file("connect"),
		"--spring.main.banner-mode=off", "--logging.level.root=warn", "--spring.config.import=vault://",
		"--spring.datasource.url=jdbc:postgresql://127.0.0.1:" + a.Db.Port() + "/shop",
		vault + "uri=https://" + a.port.addr, vault + "fail-fast=true",
		vault + "ssl.trust-store=file:" + a.port.file("ca.pem"), vault + "ssl.trust-store-type=PEM",
		vault + "authentication=KUBERNETES", vault + "kubernetes.role=any",
		vault + "kubernetes.service-account-token-file=" + a.port.file("pod-token"),
		vault + "kv.enabled=false", vault + "database.enabled=true", vault + "database.role=shop",
	}
	for _, p := range properties {
		argv = append(argv, "--"+p)
	}

	p, err := a.Start("spring", nil, a.log, argv...)
	a.Must(err)
	a.T.Cleanup(p.Kill)
	a.awaitLog("started")
	return time.Now().Add(springTerm)
}

func (a *springApp) awaitLog(text string) {
	a.T.Helper()
	a.log.Wait(a.T, a.Ctx, text, func(lines []string) bool { return harness.Contains(lines, text) })
}

// await is Eventually for something that takes up to a term.
func (a *springApp) await(what string, ok func() bool) {
	a.T.Helper()
	for tick := time.Tick(2 * time.Second); !ok(); {
		select {
		case <-tick:
		case <-a.Ctx.Done():
			a.T.Fatalf("timed out waiting until %s. Spring's log: %s", what, a.log.Tail(30))
		}
	}
}

// awaitFailedRenewal requires that Spring tries while more than a third of the term, and its own minute, are left.
func (a *springApp) awaitFailedRenewal(firstExpiry time.Time) {
	a.await("a renewal fails", func() bool {
		return strings.Contains(a.MustAdmin("database", "leases", "-o", "json"), "its last renewal failed")
	})
	if left := time.Until(firstExpiry); left < springTerm/2 {
		a.T.Errorf("Spring first renews with %v left, want about two minutes", left)
	}
}

// wantLoginAfter requires that the application's first login can still connect after that time.
func (a *springApp) wantLoginAfter(firstExpiry time.Time) {
	a.await("the first term is over", func() bool { return time.Since(firstExpiry) > 5*time.Second })
	a.port.write("connect", "")
	a.awaitLog("result: ")
	if log := a.log.Tail(30); !strings.Contains(log, "result: connected") {
		a.T.Fatalf("the application has lost its login: %s", log)
	}
	awaitFinding(a.DBWorld, false, "not extended because")
}

func TestVaultAPISpringOutages(t *testing.T) {
	harness.Slow(t, "spring")

	t.Run("database", func(t *testing.T) {
		a := newSpringApp(t, "")
		firstExpiry := a.start()
		a.MustAdmin("database", "update", "shop", "--connections", "50")
		a.Db.StopServer()
		a.awaitFailedRenewal(firstExpiry)
		a.Db.Start()
		a.await("the login has the new connection limit", func() bool {
			return a.Db.Root("SELECT rolconnlimit FROM pg_roles WHERE rolname ~ '^cs_'") == "50"
		})
		a.wantLoginAfter(firstExpiry)
	})

	// This follows the recipe for EKS, whose API servers have the same flag.
	t.Run("API server", func(t *testing.T) {
		a := newSpringApp(t, fmt.Sprintf("kube_audiences: {kube: [%q]}", harness.KubeIssuer))
		k := harness.NewKubeAPI(t, "--service-account-max-token-expiration=24h")
		harness.Register(a.World, "--jwks-file", k.Jwks(),
			"--kubeconfig", k.Kubeconfig("member", harness.MayReview(), harness.MayWatch()))
		a.port.write("pod-token", defaultPodToken(k, k.Pod("shop", "web-0", "web", "node-1")))

		firstExpiry := a.start()
		k.Proc.Signal(syscall.SIGSTOP)
		a.awaitFailedRenewal(firstExpiry)
		k.Proc.Signal(syscall.SIGCONT)
		a.wantLoginAfter(firstExpiry)
	})

	t.Run("member", func(t *testing.T) {
		a := newSpringApp(t, "")
		page := harness.TextOf(t, "../docs/reference/database-logins.md")
		_, properties, _ := strings.Cut(page, "```properties\n")
		properties, _, _ = strings.Cut(properties, "```")
		firstExpiry := a.start(strings.Fields(properties)...)

		// The member stays down while Spring would renew its first token.
		a.await("the token is about to be due", func() bool { return time.Until(firstExpiry) < 40*time.Second })
		a.Members[0].Stop()
		a.awaitLog("Cannot renew lease")
		a.await("the token was due", func() bool { return time.Now().After(firstExpiry) })
		a.Must(a.RestartMember(a.Ctx, a.Members[0]))
		a.await("Spring renews its first lease again", func() bool {
			var list struct {
				Leases []struct {
					ExpiresAt time.Time `json:"expires_at"`
				}
			}
			a.Must(json.Unmarshal([]byte(a.MustAdmin("database", "leases", "-o", "json")), &list))
			return len(list.Leases) == 1 && list.Leases[0].ExpiresAt.After(firstExpiry.Add(springTerm-time.Second))
		})
		a.wantLoginAfter(firstExpiry)
	})
}

// defaultPodToken makes the kubelet's request for the token that every pod gets, and requires it to last 90 days.
func defaultPodToken(k *harness.KubeAPI, pod harness.KubePod) string {
	request := &authv1.TokenRequest{Spec: authv1.TokenRequestSpec{
		ExpirationSeconds: new(int64(3607)),
		BoundObjectRef:    &authv1.BoundObjectReference{Kind: "Pod", APIVersion: "v1", Name: pod.Name},
	}}
	k.Must(http.MethodPost, "/api/v1/namespaces/shop/serviceaccounts/web/token", request, request)

	var claims jwt.Claims
	token, err := jwt.ParseSigned(request.Status.Token, []jose.SignatureAlgorithm{jose.RS256, jose.ES256})
	if err == nil {
		err = token.UnsafeClaimsWithoutVerification(&claims)
	}
	if life := time.Until(claims.Expiry.Time()); err != nil || life < 90*24*time.Hour {
		k.T.Fatalf("the pod's default token lasts %v (%v), want at least 90 days", life, err)
	}
	return request.Status.Token
}
