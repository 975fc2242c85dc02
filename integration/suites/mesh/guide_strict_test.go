//go:build integration

package mesh

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// TestGuideToStrict follows the mesh's guides from start to end while a connection pool, two CronJobs, Prometheus and
// a client of outside hosts make calls. None of these calls may fail.
func TestGuideToStrict(t *testing.T) {
	harness.Slow(t, "prometheus")
	harness.TypesManual(t)
	checkFirstStepIsShort(t)
	ctx, cancel := context.WithTimeout(context.Background(), 40*time.Minute)
	t.Cleanup(cancel)
	p := newMeshCluster(t, "example.org")
	p.Ctx, p.m.Ctx = ctx, ctx
	p.installMesh()
	s := startBusyShop(p)
	defer s.countCalls()
	shop := s.shop

	t.Log("TURN IT ON: the rollout pauses halfway, so that the pool keeps plaintext connections between two proxies")
	const partition = `kubectl patch -n shop sts/api -p 'spec: {updateStrategy: {rollingUpdate: {partition: %d}}}'`
	p.m.OK(fmt.Sprintf(partition, 1))
	wide := shop.turnOn()
	s.awaitRollouts()
	shop.restart("deployment/web")
	s.awaitRollouts()
	p.m.OK(fmt.Sprintf(partition, 0))
	s.awaitRollouts()

	t.Log("LOOK")
	shop.statusShowsWithin(2*recordsDelay, "every caller", func(n meshNamespace) bool {
		return n.hasObstacle("legacy/cron calls") && n.hasObstacle(node.Beyond) &&
			hasCall(n.Plain, "shop/web", "shop/api", 8080) &&
			hasCall(n.Plain, "monitoring/prometheus", "shop/stock", 8080)
	})
	shop.typeGuide("See who calls whom", "")
	if page := p.countersign("mesh", "status", "countersign"); strings.Contains(page, "kubectl label") {
		t.Error("mesh status advises labelling Countersign's own namespace")
	}

	t.Log("ALLOW")
	s.legacy.turnOn()
	shop.replaceWideIntention(wide)

	t.Log("REQUIRE MUTUAL TLS, although no workload lists its outside calls")
	page := shop.statusShowsWithin(2*recordsDelay, "that only the first step is ready", func(n meshNamespace) bool {
		return n.Steps.MutualTLS.Verdict == "ready" && n.Steps.Egress.Verdict == "blocked" && n.Verdict == "blocked"
	})
	if !strings.Contains(page, "shop/web may still hold plaintext connections") {
		t.Error("the page does not say that the pool needs a restart")
	}
	shop.typeGuide("Switch to strict mode", "kubectl rollout")
	s.awaitRollouts()
	shop.typeGuide("Switch to strict mode", "kubectl label")
	stranger := p.ready("stranger", 1)
	for _, pod := range []string{"api-0", "api-1"} {
		address := p.m.OK("kubectl get pod -n shop -o jsonpath={.status.podIP} " + pod)
		stranger.refusedSoon(byHTTP(address + ":8080"))
	}
	s.awaitCalls()

	t.Log("RESTRICT EGRESS")
	s.restrictEgress()

	t.Log("PROMETHEUS JOINS, although no wide intention covers its target any more")
	s.noteScrapes()
	s.monitoring.turnOn()
	p.m.OK("kubectl rollout status --timeout=5m -n monitoring deployment/prometheus")
	s.awaitCalls()
	shop.statusShows("that it has denied or cut off only the stranger", func(n meshNamespace) bool {
		isDenied := func(c meshCall) bool { return c.Denied && c.From != "default/stranger" }
		return hasCall(n.Plain, "default/stranger", "shop/api", 8080) &&
			!slices.ContainsFunc(slices.Concat(n.Denied, n.Plain, n.Outside), isDenied)
	})

	t.Log("DEBUG and TURN IT OFF, first in a namespace that calls the strict one")
	shop.typeGuide("Troubleshooting", "kubectl logs")
	s.legacy.typeGuide("Take a namespace out", "")
	s.awaitCalls()

	t.Log("UNINSTALL, after which the pods can still be replaced")
	s.uninstall()
	shop.restart("statefulset/api")
	s.awaitCalls()
}

// uninstall follows the steps for uninstalling, which begin with turning the mesh off.
func (s *busyShop) uninstall() {
	p := s.shop
	labelled := p.typeGuide("Remove the mesh completely", "")
	for _, name := range regexp.MustCompile(`namespace/(\S+)`).FindAllStringSubmatch(labelled, -1) {
		leaving := p.in(p.T, name[1])
		leaving.typeGuide("Take a namespace out", "countersign.io/mesh-")
		leaving.typeGuide("Take a namespace out", "kubectl rollout")
	}
	s.awaitRollouts()

	if left := p.m.OK("kubectl get namespaces -l countersign.io/mesh"); left != "" {
		p.T.Fatalf("these namespaces are still in the mesh, want none:\n%s", left)
	}
	p.m.OK("countersign uninstall kube --set mesh.enabled=true | kubectl delete --ignore-not-found -f -")
	p.m.OK("kubectl wait --for=delete --timeout=3m -n countersign pods --all")
}

func checkFirstStepIsShort(t *testing.T) {
	step := harness.Duty{Page: "docs/access/mesh.md", Lines: []string{"#Step 1: Require mutual TLS"}}
	commands := 0
	for _, l := range harness.ManualLines(t) {
		if step.Covers(l) {
			commands++
		}
	}
	if commands == 0 || commands > 10 {
		t.Fatalf("the guide's first step has %d commands, want 1 to 10", commands)
	}
}

// restrictEgress follows the second step, and pastes only what the report prints. The CronJob is suspended while the
// Deployment gets its annotations, so that the report has only a finished Job to go by.
func (s *busyShop) restrictEgress() {
	shop := s.shop
	const patchJob = "kubectl patch -n shop cronjob/backup -p 'spec: {%s}'"
	annotationsOf := func(workload string, obstacles int) string {
		var lines []string
		shop.statusShows("two annotations for "+workload, func(n meshNamespace) bool {
			lines = nil
			for _, o := range n.Steps.Egress.Obstacles {
				if o.Workload == workload {
					lines = append(lines, o.Paste)
				}
			}
			return len(lines) == 2 && len(n.Steps.Egress.Obstacles) == obstacles &&
				!strings.Contains(fmt.Sprint(n.Workloads), "backup")
		})
		return strings.Join(lines, ", ")
	}

	shop.m.OK(fmt.Sprintf(patchJob, "suspend: true"))
	if page := shop.typeGuide("List what the pods call", ""); !strings.Contains(page, `"`+outsideSite+`"`) {
		shop.T.Errorf("the report has no annotation with the host name %s", outsideSite)
	}
	shop.annotate("report", annotationsOf("shop/report", 4))
	s.awaitRollouts()
	shop.m.OK(fmt.Sprintf(patchJob, "suspend: false, jobTemplate: {spec: {template: {metadata: {annotations: {"+
		annotationsOf("shop/backup", 2)+"}}}}}"))

	shop.statusShowsWithin(2*recordsDelay, "that the second step is ready", func(n meshNamespace) bool {
		return n.Steps.Egress.Verdict == "ready"
	})
	log := shop.ready("report", 1).follow("countersign-proxy").Out
	shop.typeGuide("Remove the egress label", "")
	shop.must(log.Wait(shop.Ctx, "that the running proxy restricts egress", func(lines []string) bool {
		return regexp.MustCompile(`restricted_egress\W+true`).MatchString(strings.Join(lines, "\n"))
	}))
}

// asAdmin runs a line that must succeed, with countersign in a member's pod.
func (p *meshPlay) asAdmin(line string) string {
	p.T.Helper()
	const inPod = `countersign() { kubectl exec -i -n countersign countersign-0 -- /countersign "$@"; }; `
	out, _, err := p.m.Run(inPod + line)
	p.must(err)
	return out
}

// typeGuide runs the commands of a section of the mesh's guides that contain the words, for the play's namespace.
func (p *meshPlay) typeGuide(heading, words string) string {
	p.T.Helper()
	pages := []string{
		"docs/access/mesh.md", "docs/access/mesh-egress.md", "docs/access/mesh-off.md", "docs/install/kubernetes.md",
	}
	var outputs []string
	names := strings.NewReplacer("shop", p.NS, "NAMESPACE", "shop")
	for _, l := range harness.ManualLines(p.T) {
		if slices.Contains(pages, l.Page) && l.Heading == heading && strings.Contains(l.Text, words) {
			outputs = append(outputs, p.asAdmin(names.Replace(l.Text)))
		}
	}
	if len(outputs) == 0 {
		p.T.Fatalf("the section %q has no command with %q", heading, words)
	}
	return strings.Join(outputs, "")
}

// turnOn follows the section "Turn it on", and returns the ID of the wide intention.
func (p *meshPlay) turnOn() string {
	p.T.Helper()
	const section = "Turn it on"
	p.typeGuide(section, "intention create")
	list := p.asAdmin("countersign intention list")
	row := regexp.MustCompile(`(?m)^(\S+) +allow +spiffe://[^/ ]+/\* +\S+/ns/` + p.NS + `/\* `)
	wide := row.FindStringSubmatch(list)
	if wide == nil {
		p.T.Fatalf("the list lacks the guide's wide intention:\n%s", list)
	}
	page := p.typeGuide(section, "mesh status")
	for _, command := range regexp.MustCompile(`countersign intention create .*`).FindAllString(page, -1) {
		p.asAdmin(command)
	}
	p.typeGuide(section, "kubectl")
	return wide[1]
}

// replaceWideIntention follows the section "Allow the callers". At first it overlooks the pool, which simulate must
// point out.
func (p *meshPlay) replaceWideIntention(wide string) {
	p.T.Helper()
	deletion := "echo 'delete: [" + wide + "]' | countersign intention "
	p.typeGuide("Allow the callers", "")
	if file := p.m.OK("cat shop.yaml"); !strings.Contains(file, "#  - from: "+p.id("web")+"\n") {
		p.T.Error("the generated file does not have the pool's intention as a comment")
	}
	if out := p.asAdmin(deletion + "simulate -f -"); !strings.Contains(out, "shop/web (plaintext)") {
		p.T.Error("the simulation does not name the pool")
	}

	p.m.OK(`sed -i -E 's/^#(  - from:|    [a-z]+:)/\1/' shop.yaml`)
	p.typeGuide("Allow the callers", "create -f")
	if out := p.asAdmin(deletion + "simulate -f -"); !strings.Contains(out, "No recorded call would be affected") {
		p.T.Error("the simulation still objects, although every caller has an intention")
	}
	p.asAdmin(deletion + "create -f -")
}
