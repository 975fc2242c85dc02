//go:build integration

package integration

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// sdsRecipe runs a recipe of envoy.md as the pod of a service, and returns the address that it listens on. The edits
// are pairs of old and new text.
func (w *consumerWorld) sdsRecipe(heading, service, target string, edits ...string) string {
	w.t.Helper()
	program, err := filepath.Abs("tools/bin/envoy/envoy")
	w.must(err)
	if _, err := os.Stat(program); err != nil {
		w.t.Skip("integration/tools/envoy installs Envoy")
	}
	listen, dial := "8443", "8080"
	if heading == "Client" {
		listen, dial = "9001", "8443"
	}
	r := w.recipes("envoy.md", "/etc/envoy", listen)
	r.point(dial, target)
	conf := r.block(heading, "yaml")
	for i := 0; i < len(edits); i += 2 {
		if !strings.Contains(conf, edits[i]) {
			w.t.Fatalf("the recipe %s lacks %q", heading, edits[i])
		}
		conf = strings.Replace(conf, edits[i], edits[i+1], 1)
	}
	w.launch("envoy-"+service, w.envOf(service), program, "-c", r.write("/etc/envoy/envoy.yaml", conf),
		"--disable-hot-restart", "--concurrency", "1", "-l", "warning")
	return r.address(listen)
}

func TestConsumerEnvoy(t *testing.T) {
	w := newFederatedWorld(t)
	w.entryFor("web")
	w.entryFor("client")
	l, err := net.Listen("tcp", "127.0.0.1:0")
	w.must(err)
	app := w.serveHTTP(l, func(*http.Request) string { return "hello" })
	client, wrong, partner := w.peer("client"), w.peer("wrong"), w.partner.peer("client")
	web, partnerWeb := w.peer("web").serve(), w.partner.peer("web").serve()
	const badCertificate, noAnswer = "remote error: tls:", "EOF"
	asDelta := []string{"api_type: GRPC", "api_type: DELTA_GRPC"}
	through := func(server string, edits ...string) func() error {
		return httpLoad("http://"+w.sdsRecipe("Client", "client", server, edits...), nil, w.idOf("client"))
	}

	loads := consumerLoads{}
	var servers []string
	for name, edits := range map[string][]string{"state of the world": nil, "delta": asDelta} {
		server := w.sdsRecipe("Server", "web", app, edits...)
		servers = append(servers, server)
		loads[name+", server"] = client.get(server, w.idOf("web"))
		loads[name+", server of a partner"] = partner.get(server, w.idOf("web"))
		loads[name+", client"] = through(web, edits...)
	}
	loads["client of a partner"] = through(partnerWeb)
	plain := w.sdsRecipe("Server", "web", app,
		"node: {id: web, cluster: web}", w.recipes("envoy.md").block("Without the SPIFFE validator", "yaml"))
	loads["plain server"] = client.get(plain, w.idOf("web"))

	// This client's server changes its identity later, so the refusal cannot be due to an Envoy that is not ready.
	wrongServer := wrong.serve()
	target := make(chan string, 1)
	switched := through(w.forwardTo(target))

	// These two lose what they have: one its certificate, and one its trust in the partner.
	ownEntry := func() string { return w.entryOf("extra", []string{"-s", "k8s:ns:shop", "-s", "k8s:sa:loser"}) }
	entries := []string{ownEntry(), w.entryFor("host")}
	loser := client.get(w.sdsRecipe("Server", "loser", app,
		"name: default", "name: "+w.idOf("extra"), "name: ALL", "name: ROOTCA"), w.idOf("extra"))
	host := partner.get(w.sdsRecipe("Server", "host", app,
		append(asDelta, "name: ALL", `name: "spiffe://`+partnerDomain+`"`)...), w.idOf("host"))
	w.eventually("a certificate by its ID", loser)
	w.eventually("a partner's roots by their ID", host)
	for _, id := range entries {
		w.admin("entry", "delete", id)
	}
	w.eventuallyFails("the ended identity", loser, "URI SAN")
	w.eventuallyFails("the former partner", host, badCertificate)
	ownEntry()
	w.entryFor("host")
	w.eventually("the identity is back", loser)
	w.eventually("the partner is back", host)

	for name, once := range loads {
		w.eventually(name, once)
	}
	w.node.Kill()
	for name, once := range loads {
		if err := once(); err != nil {
			t.Errorf("%s, without the agent: %v", name, err)
		}
	}
	w.must(w.RestartAgent(w.ctx, w.node))
	w.eventually("every Envoy is back", func() error {
		if n, _ := w.metric(w.node.Health, "countersign_agent_sds_streams"); n != 2*9 {
			return fmt.Errorf("%v streams", n)
		}
		return nil
	})

	w.rotateUnder(loads)

	for _, server := range append(servers, plain) {
		w.refuses("the wrong client", wrong.get(server, w.idOf("web")), badCertificate)
	}
	w.refuses("a partner at a plain ALL", partner.get(plain, w.idOf("web")), badCertificate)
	target <- web
	w.must(switched())
	target <- wrongServer
	w.refuses("the wrong server", switched, noAnswer, "reset")
	if n, ok := w.metric(w.node.Health, "countersign_agent_sds_rejections_total"); !ok || n != 0 {
		t.Errorf("Envoy rejected %v responses (metric found: %v)", n, ok)
	}
}

func (w *consumerWorld) eventuallyFails(what string, once func() error, reason string) {
	w.t.Helper()
	w.eventually(what+" is refused", func() error {
		if err := once(); err == nil || !strings.Contains(err.Error(), reason) {
			return errors.Join(fmt.Errorf("want a refusal with %q", reason), err)
		}
		return nil
	})
}

// forwardTo returns an address whose connections are each joined to the next target.
func (w *consumerWorld) forwardTo(targets <-chan string) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	w.must(err)
	w.t.Cleanup(func() { l.Close() })
	go func() {
		for in, err := l.Accept(); err == nil; in, err = l.Accept() {
			out, err := net.Dial("tcp", <-targets)
			if err != nil {
				in.Close()
				continue
			}
			go func() { _, _ = in.(*net.TCPConn).WriteTo(out); out.Close() }()
			go func() { _, _ = out.(*net.TCPConn).WriteTo(in); in.Close() }()
		}
	}()
	return l.Addr().String()
}
