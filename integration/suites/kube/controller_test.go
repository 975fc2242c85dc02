//go:build integration

package kube

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	rbacv1 "k8s.io/api/rbac/v1"

	"countersign.io/countersign/deploy"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// controllerID is the SPIFFE ID of the controllers in these tests.
const controllerID = "spiffe://" + harness.TrustDomain + "/edge/controller"

// controlled is a kube cluster that the members do not live in, and a controller of its own there: by the account and
// the rights that the chart gives it, and by the SVID that an agent gives it.
type controlled struct {
	*resourcesWorld
	agent *cluster.Agent
	entry string // that makes it an admin
	login string // kubeconfig
}

func newControlled(t *testing.T, role string, values ...string) *controlled {
	t.Helper()
	k := harness.NewKubeAPI(t, "--allow-privileged=true")
	crds(k)
	secured(k, "countersign", "privileged")
	k.Apply("the chart",
		rendered(t, "trustDomain: "+harness.TrustDomain+"\ncluster: kube\nmembers: {enabled: false}\nagent: "+
			"{servers: ['ca.example.org:8443']}\ncontroller: {enabled: true}\n"+strings.Join(values, ""),
			deploy.Options{KubeVersion: k.Version()}))
	w := harness.NewWorld(t, 3, harness.ShortTTL)
	// By keys as well, so that another cluster's API server is not taken for this one.
	harness.Register(w, "--jwks-file", k.Jwks(), "--token-review",
		"--kubeconfig", k.Kubeconfig("members", harness.MayReview(), harness.MayWatch()))
	c := &controlled{
		resourcesWorld: &resourcesWorld{World: w, k: k}, agent: w.Agent(),
		login: k.Login("countersign", "countersign-controller"),
	}
	c.entry = w.AdminEntry(c.agent, controllerID, role)
	c.ask = asker(w)
	return c
}

// start runs a controller. It asks the second member, and then the third.
func (c *controlled) start(name string, args ...string) (*cluster.Process, *harness.Lines) {
	c.T.Helper()
	return c.startAsking(name, []string{c.Members[1].Address, c.Members[2].Address}, args...)
}

func (c *controlled) startAsking(name string, members []string, args ...string) (*cluster.Process, *harness.Lines) {
	c.T.Helper()
	log := harness.NewLines()
	all := append([]string{
		filepath.Join(harness.Bin, "countersign"), "controller", "run", "--kubeconfig", c.login, "--cluster", "kube",
		"--member", strings.Join(members, ","), "--leader-election", "countersign",
	}, args...)
	p, err := c.Start(name, []string{"SPIFFE_ENDPOINT_SOCKET=" + c.agent.Endpoint()}, log, all...)
	if err != nil {
		c.T.Fatal(err)
	}
	c.T.Cleanup(func() {
		if c.T.Failed() {
			c.T.Logf("--- controller %s\n%s", name, log.Tail(30))
		}
	})
	return p, log
}

const worksNow = "this controller is now active"

func (c *controlled) works(log *harness.Lines) {
	c.T.Helper()
	log.Wait(c.T, c.Ctx, "the controller to work", func(l []string) bool { return harness.Contains(l, worksNow) })
}

func (c *controlled) apply(plural, name string, spec object) {
	c.T.Helper()
	if err := putResource(c.k, plural, name, spec); err != nil {
		c.T.Fatal(err)
	}
}

func web(hint string) object {
	return object{
		"podSelector":      object{"matchLabels": object{"app": "web"}},
		"spiffeIDTemplate": id("/apps/{k8s:ns}/web"),
		"hint":             hint,
	}
}

// hinted waits until the entries have the hint, which a controller wrote.
func (c *controlled) hinted(hint string) {
	c.T.Helper()
	c.Eventually("the entry has hint "+hint, func() error {
		if out := c.MustAdmin("entry", "list", "-o", "json"); !strings.Contains(out, `"`+hint+`"`) {
			return errors.New(out)
		}
		return nil
	})
}

// serials are the SVIDs by which the controller changed something.
func (c *controlled) serials() map[string]bool {
	c.T.Helper()
	out := map[string]bool{}
	for _, m := range c.Members {
		if m.Exited() {
			continue
		}
		text, err := m.Admin(c.Ctx, harness.Bin, "audit", "query", "--local", "--who", controllerID,
			"--action", "admin.update_entry", "-o", "json")
		if err != nil {
			continue
		}
		for _, s := range regexp.MustCompile(`"serial":"([0-9a-f]+)"`).FindAllStringSubmatch(text, -1) {
			out[s[1]] = true
		}
	}
	return out
}

// TestControllerRun: two controllers follow the resources of a cluster that the members do not live in. Their SVIDs are
// renewed continually. The member that they call dies, and then the active controller.
func TestControllerRun(t *testing.T) {
	t.Parallel()
	c := newControlled(t, "security")
	k := c.k
	one, oneLog := c.start("one")
	c.works(oneLog)
	two, twoLog := c.start("two")
	twoLog.Wait(t, c.Ctx, "the other to wait", func(l []string) bool {
		return harness.Contains(l, "controller started")
	})

	pod := k.Pod("shop", "web", "web", "node-1")
	token := k.Token(pod, "countersign")
	c.is(token, "/ns/shop/sa/web")
	c.apply("workloadidentities", "web", web("first"))
	becomes(c.World, k, "workloadidentities", "web", "True", "Ready", "(1 entry)")
	k.Label(pod, map[string]any{"app": "web"})
	c.is(token, "/apps/shop/web")
	jwks, err := os.ReadFile(k.Jwks())
	if err != nil {
		t.Fatal(err)
	}
	east := object{
		"issuer": "https://east", "audience": "countersign", "jwks": string(jwks),
		"defaultID": "/east/{k8s:ns}/{k8s:sa}",
	}
	c.apply("kubeclusters", "east", east)
	becomes(c.World, k, "kubeclusters", "east", "True", "Ready")
	partner := object{
		"trustDomain": "partner.org", "bundleEndpointURL": "https://127.0.0.1:1/bundle", "profile": "https_web",
	}
	c.apply("federatedtrustdomains", "partner", partner)
	becomes(c.World, k, "federatedtrustdomains", "partner", "False", "Failed", "could not be refreshed")
	if out := c.MustAdmin("kube", "list") + c.MustAdmin("federation", "list"); !strings.Contains(out, "east") ||
		!strings.Contains(out, "partner.org") {
		t.Errorf("kube list, federation list:\n%s", out)
	}

	// SVIDs of five seconds: it goes on with new ones.
	for n := 0; len(c.serials()) < 4; n++ {
		hint := fmt.Sprintf("turn-%d", n)
		c.apply("workloadidentities", "web", web(hint))
		c.hinted(hint)
	}
	becomes(c.World, k, "workloadidentities", "web", "True", "Ready")
	// the partner is not one: it is stale
	t.Logf("%d SVIDs, %d calls failed", len(c.serials()), harness.Count(oneLog.All(), "Reconciler error"))

	// The member that it asks is away.
	c.Members[1].Kill()
	c.apply("workloadidentities", "web", web("member-away"))
	becomes(c.World, k, "workloadidentities", "web", "True", "Ready")
	c.hinted("member-away")
	if err := c.RestartMember(c.Ctx, c.Members[1]); err != nil {
		t.Fatal(err)
	}

	// The active controller dies without notifying the standby.
	// a controller that cannot renew its Lease in time rightly exits
	if harness.Contains(twoLog.All(), worksNow) && !one.Exited() {
		t.Error("two controllers work at the same time")
	}
	one.Kill()
	c.apply("workloadidentities", "late", object{
		"namespaceSelector": object{"matchLabels": object{"kubernetes.io/metadata.name": "shop"}},
		"spiffeIDTemplate":  id("/late"),
	})
	c.works(twoLog)
	becomes(c.World, k, "workloadidentities", "late", "True", "Ready")
	// Deleting a resource removes its record.
	for plural, name := range map[string]string{
		"workloadidentities": "web", "kubeclusters": "east", "federatedtrustdomains": "partner",
	} {
		if err := k.Do(http.MethodDelete, resourcesAPI+plural+"/"+name, nil, nil); err != nil {
			t.Fatal(err)
		}
		c.Eventually(plural+" "+name+" is gone", func() error {
			if k.Do(http.MethodGet, resourcesAPI+plural+"/"+name, nil, nil) == nil {
				return errors.New("it is there")
			}
			return nil
		})
	}
	if out := c.MustAdmin("kube", "list") + c.MustAdmin("federation", "list") +
		c.MustAdmin("entry", "list"); strings.Contains(out, "east") || strings.Contains(out, "partner.org") ||
		strings.Contains(out, "/apps/") {
		t.Errorf("left:\n%s", out)
	}

	// A controller that is stopped shuts down cleanly, so the next one need not wait for the Lease to expire.
	third, thirdLog := c.start("three")
	thirdLog.Wait(t, c.Ctx, "the third to wait", func(l []string) bool {
		return harness.Contains(l, "acquire leader lease")
	})
	two.Signal(syscall.SIGTERM)
	<-two.Done()
	c.works(thirdLog)
	third.Signal(syscall.SIGTERM)
	<-third.Done()
	if two.Code() != 0 || third.Code() != 0 {
		t.Errorf("controllers that are told to end have exit codes %d and %d:\n%s\n%s",
			two.Code(), third.Code(), twoLog.Tail(10), thirdLog.Tail(10))
	}
}

// TestControllerRoles: a resource that the controller's role does not allow is not applied, and its status says so. The
// role operator is enough for WorkloadIdentity.
func TestControllerRoles(t *testing.T) {
	t.Parallel()
	c := newControlled(t, "operator")
	k := c.k
	_, log := c.start("one")
	c.works(log)
	jwks, err := os.ReadFile(k.Jwks())
	if err != nil {
		t.Fatal(err)
	}
	c.apply("workloadidentities", "web", web("first"))
	becomes(c.World, k, "workloadidentities", "web", "True", "Ready")
	c.apply("kubeclusters", "east", object{
		"issuer": "https://east", "audience": "countersign", "jwks": string(jwks),
		"defaultID": "/east/{k8s:ns}/{k8s:sa}",
	})
	becomes(c.World, k, "kubeclusters", "east", "False", "Denied", "needs the role security", controllerID)
	c.apply("federatedtrustdomains", "partner", object{
		"trustDomain": "partner.org", "bundleEndpointURL": "https://127.0.0.1:1/bundle", "profile": "https_web",
	})
	becomes(c.World, k, "federatedtrustdomains", "partner", "False", "Denied", "needs the role security")
	if out := c.MustAdmin("kube", "list") + c.MustAdmin("federation", "list"); strings.Contains(out, "east") ||
		strings.Contains(out, "partner.org") {
		t.Errorf("made without the role:\n%s", out)
	}
	// The role does not let the controller gain a higher one.
	c.MustAdmin("entry", "create", "-s", "k8s:cluster:main", "-s", "k8s:ns:ops", "-s", "k8s:sa:boss",
		"--id", id("/apps/shop/boss"), "--admin-role", "reader")
	c.apply("workloadidentities", "boss", object{
		"namespaceSelector": object{"matchLabels": object{"kubernetes.io/metadata.name": "shop"}},
		"spiffeIDTemplate":  id("/apps/shop/boss"),
	})
	// refused by the member, or by the controller once it has reread the entries
	c.Eventually("an admin's ID is not to be had", func() error {
		var o object
		if err := k.Do(http.MethodGet, resourcesAPI+"workloadidentities/boss", nil, &o); err != nil {
			return err
		}
		if s, r, m := o.Ready(); s != "False" || r != "Denied" && r != "Conflict" ||
			!strings.Contains(m, id("/apps/shop/boss")) {
			return fmt.Errorf("Ready=%s, %s: %s", s, r, m)
		}
		return nil
	})
	if n := strings.Count(c.MustAdmin("entry", "list", "-o", "json"), "/apps/shop/boss"); n != 1 {
		t.Errorf("%d entries for the admin's ID", n)
	}

	c.MustAdmin("entry", "update", c.entry, "--admin-role", "reader")
	before := c.MustAdmin("entry", "list", "-o", "json")
	c.apply("workloadidentities", "web", web("second"))
	c.apply("workloadidentities", "more", object{
		"namespaceSelector": object{"matchLabels": object{"kubernetes.io/metadata.name": "shop"}},
		"spiffeIDTemplate":  id("/more"),
	})
	for _, name := range []string{"web", "more"} {
		becomes(c.World, k, "workloadidentities", name, "False", "Denied", "needs the role operator")
	}
	if after := c.MustAdmin("entry", "list", "-o", "json"); after != before {
		t.Errorf("changed without the role: before\n%s\nafter\n%s", before, after)
	}
	c.MustAdmin("entry", "update", c.entry, "--admin-role", "security")
	for plural, name := range map[string]string{"workloadidentities": "more", "kubeclusters": "east"} {
		if err := k.Patch(resourcesAPI+plural+"/"+name,
			object{"metadata": object{"labels": object{"look": "again"}}}); err != nil {
			t.Fatal(err)
		}
	}
	c.apply("workloadidentities", "web", web("third"))
	becomes(c.World, k, "workloadidentities", "web", "True", "Ready")
	c.hinted("third")
}

// TestControllerRefused: a controller that cannot work reports the cause at once, with advice.
func TestControllerRefused(t *testing.T) {
	t.Parallel()
	c := newControlled(t, "security")
	k := c.k
	refused := func(what string, code int, says []string, args ...string) {
		t.Helper()
		p, log := c.start(what, args...)
		select {
		case <-p.Done():
		case <-c.Ctx.Done():
			t.Fatalf("%s: it runs on:\n%s", what, log.Tail(10))
		}
		for _, want := range says {
			if p.Code() != code || !strings.Contains(log.Tail(5), want) {
				t.Errorf("%s: exit code %d, want %d and %q:\n%s", what, p.Code(), code, want, log.Tail(5))
			}
		}
	}
	refused("a cluster that nobody knows", 3,
		[]string{`no Kubernetes cluster named "edge"`, "countersign kube add edge"}, "--cluster", "edge")
	refused("a cluster of another issuer", 1, []string{"is registered with issuer", c.Iss.URL}, "--cluster", "test")
	// The same issuer, by other keys.
	keys, err := os.ReadFile(c.Iss.JWKSFile)
	if err != nil {
		t.Fatal(err)
	}
	twin := filepath.Join(c.Dir, "twin.jwks")
	if err := os.WriteFile(twin, keys, 0o600); err != nil {
		t.Fatal(err)
	}
	c.MustAdmin("kube", "add", "twin", "--issuer", harness.KubeIssuer, "--jwks-file", twin,
		"--default-id", "/twin/{k8s:ns}/{k8s:sa}")
	refused("a cluster of the same issuer", 1, []string{"do not match this API server's keys"}, "--cluster", "twin")

	// Rights: without those for the Lease, and without any.
	role := func(name string, rules ...rbacv1.PolicyRule) string { return k.Kubeconfig(name, rules...) }
	var chart rbacv1.ClusterRole
	k.Must(http.MethodGet, "/apis/rbac.authorization.k8s.io/v1/clusterroles/countersign-controller", nil, &chart)
	refused("no rights for Leases", 4, []string{
		"lacks these RBAC permissions: create leases.coordination.k8s.io in namespace countersign; get leases",
	}, "--kubeconfig", role("leaseless", chart.Rules...))
	refused("no rights at all", 4, []string{"list workloadidentities.countersign.io", "patch kubeclusters/status"},
		"--kubeconfig", role("nobody"))
	refused("no kubeconfig", 2, []string{"none.kubeconfig"}, "--kubeconfig", filepath.Join(k.Dir, "none.kubeconfig"))

	k.Must(http.MethodDelete, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/kubeclusters.countersign.io",
		nil, nil)
	c.Eventually("the API server has forgotten a kind", func() error {
		if err := k.Do(http.MethodGet, resourcesAPI+"kubeclusters", nil, nil); err == nil {
			return errors.New("it is there")
		}
		return nil
	})
	refused("a kind that is not there", 1, []string{"the KubeCluster CRD", "not installed", "deploy/chart/crds"})
	crd(k, "kubeclusters")

	// The first address has no member, and the second has one.
	p, log := c.startAsking("no member", []string{"127.0.0.1:1", c.Members[1].Address}, "--timeout", "2s")
	c.works(log) // through the second address
	p.Stop()
	alone := harness.NewLines()
	address := c.Members[1].Address
	c.Members[1].Kill()
	p, err = c.Start("waiting", []string{"SPIFFE_ENDPOINT_SOCKET=" + c.agent.Endpoint()}, alone,
		filepath.Join(harness.Bin, "countersign"), "controller", "run", "--kubeconfig", c.login, "--cluster", "kube",
		"--member", address)
	if err != nil {
		t.Fatal(err)
	}
	alone.Wait(t, c.Ctx, "the controller to say that no member can be asked", func(l []string) bool {
		return harness.Contains(l, "cannot reach any member") && harness.Contains(l, address)
	})
	if err := c.RestartMember(c.Ctx, c.Members[1]); err != nil {
		t.Fatal(err)
	}
	c.works(alone)
	p.Stop()

	// First without a role, then without an identity.
	c.MustAdmin("entry", "delete", c.entry)
	c.CreateEntry(append(harness.UIDSelectors(), "--id", controllerID)...)
	c.Eventually("the SVID is one without power", func() error { _, err := c.Fetch(c.agent); return err })
	refused("no admin", 4, []string{"is not an admin", "--admin-role"})
	p, log = c.start("no agent", "--socket", "unix:///nonexistent/agent.sock", "--timeout", "1s")
	log.Wait(t, c.Ctx, "the controller to say that there is no agent", func(l []string) bool {
		return harness.Contains(l, "cannot reach any member") && harness.Contains(l, "/nonexistent/agent.sock")
	})
	p.Stop()
}
