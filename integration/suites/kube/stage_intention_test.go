//go:build integration

package kube

import (
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/task/retry"
)

// documentedYAML returns the first manifest after a heading of a page of docs/.
func documentedYAML(t *testing.T, page, heading string) string {
	t.Helper()
	_, text, _ := strings.Cut(manualPage(t, page), heading+"\n")
	_, text, _ = strings.Cut(text, "```yaml\n")
	text, _, found := strings.Cut(text, "```")
	if !found {
		t.Fatalf("no manifest after %q", heading)
	}
	return text
}

// TestStageIntention runs the pods and the Intention of docs/access/intentions.md, as an editor of their namespace.
func TestStageIntention(t *testing.T) {
	harness.TypesManual(t)
	p, other := onStage(t), onStage(t)
	withController(p)
	m := p.Terminal()
	t.Cleanup(func() { m.OK("timeout 1m kubectl delete intentions -A --all") })
	here := strings.NewReplacer("shop", p.NS, "example.org", harness.KubeDomain,
		"image: countersign-agent", "image: "+harness.AgentImage,
		"image: api", "image: "+harness.AppImage+"\n      command: [/pod, greet, '127.0.0.1:8080']",
		"image: web", "image: "+harness.AppImage+"\n      command: [/pod, visit, '127.0.0.1:9000']").Replace
	m.OK(here("kubectl create rolebinding -n shop team --clusterrole=edit --user=team"))
	m.OK(here("kubectl create rolebinding -n shop guest --clusterrole=view --user=guest"))
	web := p.Start("web", here(documentedYAML(t, intentionsGuide, "### A pod with the proxy")))
	event := func(name string) func(harness.Glimpse) bool {
		return func(g harness.Glimpse) bool { return g.Event == name }
	}
	recorded := func(words string) {
		t.Helper()
		for began := time.Now(); retry.Sleep(p.Ctx, time.Second); {
			var all string
			for _, pod := range []string{"countersign-0", "countersign-1", "countersign-2"} {
				out, _ := p.N.Exec(p.Ctx, "countersign", pod, "countersign",
					"/countersign", "audit", "query", "--local", "--action", "connect", "-o", "json")
				all += out
			}
			if strings.Contains(all, words) {
				return
			}
			if time.Since(began) > time.Minute {
				t.Fatalf("no record with %s: %s", words, all)
			}
		}
	}

	// Without a rule the call reaches the other proxy, and is refused there. Another namespace cannot change that.
	recorded(here("/ns/shop/sa/web"))
	allow := here(documentedYAML(t, intentionsGuide, "### Write an intention"))
	other.Apply(strings.NewReplacer("namespace: "+p.NS, "namespace: "+other.NS,
		"{serviceAccount:", "{namespace: "+p.NS+", serviceAccount:").Replace(allow))
	m.OK("kubectl wait -n " + other.NS + " intention/web-to-api --for=condition=Ready=False --timeout=1m")
	if out := m.OK("kubectl get intentions -o wide -n " + other.NS); !strings.Contains(out, "does not belong") {
		t.Errorf("the rule for a foreign namespace:\n%s", out)
	}
	web.Until("another try", len(web.Seen())+1, event("refused"))

	for _, may := range []string{
		"create intentions -n shop --as guest", "create intentions -n default --as team",
		"patch intentions --subresource status -n shop --as team",
	} {
		if out, _, _ := m.Run(here("kubectl auth can-i " + may)); !strings.HasPrefix(out, "no") {
			t.Errorf("can-i %s: %s", may, out)
		}
	}
	apply := func(manifest string) { m.OK("kubectl apply --as team -f - <<'END'\n" + manifest + "END") }
	apply(allow)
	m.OK(here(documented(t, intentionsGuide, "kubectl wait -n shop intention/")))
	if out := m.OK(here(documented(t, intentionsGuide, "kubectl get intentions -n shop"))); !strings.Contains(out,
		"web-to-api") {
		t.Errorf("the list lacks the rule:\n%s", out)
	}
	web.Until("a connection", 0, event("through"))
	message := m.OK(here("kubectl get -n shop intention/web-to-api --as guest -o jsonpath={..message}"))
	if !strings.Contains(message, "1 of 1 agents have this intention") {
		t.Errorf("the status says %s", message)
	}

	before := len(web.Seen())
	apply(strings.NewReplacer("web-to-api", "stop", "action: allow", "action: deny").Replace(allow))
	web.Until("the end of the open connection", before, event("cut"))
	web.Until("a refusal", before, event("refused"))
	m.OK(here("kubectl wait -n shop intention/web-to-api --for=jsonpath={.status.effect}=Beaten"))
	m.OK(here("kubectl delete -n shop intention/stop --as team"))
	web.Until("a connection again", before, event("through"))
}
