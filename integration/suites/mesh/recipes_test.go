//go:build integration

package mesh

import (
	"context"
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestMeshRecipes follows the pages about machines, ingress, Gateway API and gRPC. They share a cluster and a strict
// namespace.
func TestMeshRecipes(t *testing.T) {
	harness.Slow(t, "proxies", "gatewayapi")
	ctx, cancel := context.WithTimeout(context.Background(), 25*time.Minute)
	t.Cleanup(cancel)
	p := newMeshCluster(t, "example.org")
	p.Ctx = ctx
	p.installMesh(gatewayValues("expose.members={enabled: true, type: NodePort, nodePort: 30444}")...)
	shop := p.namespace("shop", "strict")
	shop.deploy(clientApp("stranger", ""))
	typed := func(follow func(*meshPlay)) func(*meshPlay) {
		return func(p *meshPlay) {
			t := p.T
			harness.TypesManual(t)
			follow(p)
		}
	}
	traefik := sync.OnceValue(shop.buildTraefik)
	withTraefik := func(follow func(*meshPlay)) func(*meshPlay) {
		return typed(func(p *meshPlay) {
			harness.NeedCondaProgram(p.T, cluster.Tool(traefikTool))
			harness.NeedPrograms(p.T, "openssl")
			p.must(traefik())
			follow(p)
		})
	}
	shop.sideBySide(map[string]func(*meshPlay){
		"machines": typed(machinesRecipe), "grpc": typed(grpcRecipe),
		"ingress": withTraefik(ingressRecipe), "gateway": withTraefik(gatewayRecipe),
	})
}

const recipesPage = "access/mesh-recipes.md"

// recipe is a page of the manual that a test follows.
type recipe struct {
	p    *meshPlay
	text string
	here *strings.Replacer
}

// recipe opens a page. places has pairs of the page's words and the test's.
func (p *meshPlay) recipe(page string, places ...string) *recipe {
	return &recipe{p, harness.ManualPage(p.T, page), strings.NewReplacer(places...)}
}

// line returns the only command that contains the words.
func (r *recipe) line(words string) string {
	r.p.T.Helper()
	var found []string
	for _, l := range harness.DutyLines(r.p.T) {
		if strings.Contains(l.Text, words) {
			found = append(found, l.Text)
		}
	}
	if len(found) != 1 {
		r.p.T.Fatalf("the commands with %q are %q, want exactly one", words, found)
	}
	return r.here.Replace(found[0])
}

// run types that command as an admin, who runs countersign in a member's pod.
func (r *recipe) run(words string) string {
	r.p.T.Helper()
	const inPod = `countersign() { kubectl exec -n countersign countersign-0 -- /countersign "$@"; }; `
	return r.p.m.OK(inPod + r.line(words))
}

// block returns the fenced block with this beginning.
func (r *recipe) block(beginning string) string {
	r.p.T.Helper()
	found := regexp.MustCompile("(?s)```\\w+\n(" + regexp.QuoteMeta(beginning) + ".*?)\n```").FindStringSubmatch(r.text)
	if found == nil {
		r.p.T.Fatalf("the page has no block that begins with %q", beginning)
	}
	return r.here.Replace(found[1])
}

// save writes the blocks that begin with these file names into the admin's directory.
func (r *recipe) save(names ...string) {
	r.p.T.Helper()
	for _, name := range names {
		harness.WriteFile(r.p.T, filepath.Join(r.p.m.Dir, name), []byte(r.block("# "+name)))
	}
}

// prints waits until a command's standard output or error matches the pattern, whatever its exit code.
func (p *meshPlay) prints(at *harness.Terminal, line, pattern string) {
	p.T.Helper()
	want := regexp.MustCompile(pattern)
	p.eventuallyWithin(3*time.Minute, line, func() error {
		out, faults, err := at.Run(line)
		if !want.MatchString(out + faults) {
			return fmt.Errorf("it printed %q (error: %v), want a match for %q", out+faults, err, pattern)
		}
		return nil
	})
}

// What curl prints if nginx answers the pages' request, and if a proxy resets the connection.
const (
	curlServed = `^/orders\n$`
	curlReset  = `curl: \((7|52|55|56)\)`
)

// encrypts checks that a page's curl command is served, and that its path cannot be read on the node's network.
func (p *meshPlay) encrypts(curl string) {
	p.T.Helper()
	word := "word" + harness.Random(8)
	if p.tapped(func() { p.prints(p.m, curl+"/"+word, "^/orders/"+word) }).Saw(word) {
		p.T.Errorf("the request of %q can be read on the network, want it encrypted", curl)
	}
}

// nodePort returns the node port of a Service in the namespace.
func (p *meshPlay) nodePort(service string) string {
	p.T.Helper()
	return p.m.OK("kubectl get service -o jsonpath='{.spec.ports[0].nodePort}' -n " + p.NS + " " + service)
}
