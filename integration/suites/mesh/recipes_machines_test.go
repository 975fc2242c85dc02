//go:build integration

package mesh

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// The user IDs of the machine's programs.
const reportUser, billingUser = "41001", "41002"

// machinesRecipe follows docs/access/mesh-recipes.md. The machine is an agent and proxies in the node's network, of
// which Kubernetes knows nothing. Node ports play the load balancers.
func machinesRecipe(shop *meshPlay) {
	harness.NeedPrograms(shop.T, "setpriv")
	staging := shop.namespace("staging", "permissive")
	for _, ns := range []*meshPlay{shop, staging} {
		api := ns.webApp("api", 1)
		api.service += ", type: NodePort"
		ns.deploy(api)
	}
	nats := natsApp()
	nats.annotations = "countersign.io/protocols: 4222=server-first"
	nats.service += ", type: NodePort"
	staging.deploy(nats)
	shop.deploy(clientApp("checkout", ""))
	vm := newMachine(shop)
	page := shop.recipe(recipesPage, "ca.example.org:8443", node.Address+":30444",
		"gateway.example.org:8443", node.Address+":30443", "api.example.org:80", node.Address+":"+shop.nodePort("api"),
		"vm-1.example.org", node.Beyond, "/etc/countersign", vm.dir,
		"unix:user:report", "unix:uid:"+reportUser, "unix:user:billing", "unix:uid:"+billingUser)
	vm.join(page.run("token create"), page.block("# /etc/countersign/agent.yaml"))
	page.run("unix:user:report")
	page.run("unix:user:billing")
	shop.ready("api", 1)
	staging.ready("api", 1)
	vm.callsPods(page, staging)
	vm.servesPods(page)
}

func (vm machine) callsPods(page *recipe, staging *meshPlay) {
	const report = "spiffe://example.org/report"
	const unverified, denied = "could not verify the destination's identity", "the destination refused the connection"
	shop, user := vm.p, vm.as(reportUser)
	curl := func(port string) string { return strings.Replace(page.line("curl"), "9000", port, 1) }
	// A failure counts only with its reason, because a proxy that is still starting resets connections too.
	fails := func(port, log, reason string) {
		shop.T.Helper()
		shop.prints(user, curl(port)+" || cat "+log, reason)
	}
	byGateway, direct := vm.start(reportUser, page.line("9000=")), vm.start(reportUser, page.line("9001="))
	fails("9000", byGateway, unverified)
	page.run("mesh export")
	fails("9000", byGateway, denied)
	fails("9001", direct, denied)
	shop.statusShows("the denied call of the machine", func(n meshNamespace) bool {
		return hasCall(n.Denied, "report", "shop/api", 8080)
	})
	page.run("--from " + report)
	shop.prints(user, curl("9000"), curlServed)
	shop.prints(user, curl("9001"), curlServed)
	shop.prints(vm.as(billingUser), curl("9000"), curlReset)

	proxy := func(port, route string) string {
		return vm.start(reportUser,
			"countersign-agent proxy --same-user --outbound 127.0.0.1:"+port+"="+node.Address+":"+route)
	}
	fails("9002", proxy("9002", "30443,"+shop.id("api")), "add the option mesh")
	fails("9003", proxy("9003", "30443,"+shop.id("checkout")+",mesh=api.shop:80"), "presented the SPIFFE ID")

	// A permissive pod needs the option, and then applies the intentions.
	permissive := staging.nodePort("api") + "," + staging.id("api")
	fails("9004", proxy("9004", permissive+",mesh"), denied)
	shop.rule(report, staging.id("api"), "--allow")
	shop.prints(user, curl("9004"), curlServed)
	fails("9005", proxy("9005", permissive), unverified)

	// The greeting of a server that speaks first does not overtake the machine's handshake.
	const greeting = "head -c 4 < /dev/tcp/127.0.0.1/9006"
	shop.rule(report, staging.id("nats"), "--allow")
	proxy("9006", staging.nodePort("nats")+","+staging.id("nats")+",mesh")
	shop.prints(user, greeting, "^INFO")
	if got := strings.Count(user.OK("for _ in {1..30}; do "+greeting+" || true; done"), "INFO"); got != 30 {
		shop.T.Errorf("NATS in a permissive pod greeted %d of 30 connections, want all", got)
	}

	shop.rule(report, shop.id("api"), "--deny")
	shop.prints(user, curl("9000"), curlReset)
	shop.prints(user, curl("9001"), curlReset)
}

func (vm machine) servesPods(page *recipe) {
	shop := vm.p
	var l net.Listener
	shop.must(shop.N.Enter(func() (err error) {
		l, err = net.Listen("tcp", "127.0.0.1:8080")
		return err
	}))
	program := http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintln(w, r.URL.Path)
	})}
	go program.Serve(l)
	defer program.Close()
	vm.start(billingUser, page.line("--inbound"))
	page.run("mesh import")
	checkout, billing := shop.ready("checkout", 1), byHTTP("billing.shop")
	checkout.refusedSoon(billing)
	page.run("--to spiffe://example.org/billing")
	checkout.reaches(billing)
	shop.ready("stranger", 1).refused(billing)

	// An import accepts only the ID that it names.
	shop.m.OK(strings.NewReplacer("billing.shop", "mistaken.shop", "/billing", "/report").Replace(page.line("import")))
	checkout.refusedSoon(byHTTP("mistaken.shop"))

	shop.rule(shop.id("checkout"), "spiffe://example.org/billing", "--deny")
	checkout.refusedSoon(billing)
}

// machine has its agent's program, files and socket in a directory that all users can read.
type machine struct {
	p   *meshPlay
	dir string
}

func newMachine(p *meshPlay) machine {
	dir, err := os.MkdirTemp("", "cs-vm-")
	p.must(err)
	p.T.Cleanup(func() { harness.RemoveAll(p.T, dir) })
	p.must(os.Chmod(dir, 0o755))
	p.m.OK("install " + filepath.Join(harness.Bin, "countersign-agent") + " " + dir)
	return machine{p, dir}
}

func (vm machine) join(token, config string) {
	config += "\nstate_dir: none\nkey_file: none\nsocket: " + vm.dir + "/agent.sock\n"
	vm.p.must(os.WriteFile(filepath.Join(vm.dir, "join"), []byte(token), 0o600))
	vm.p.must(os.WriteFile(filepath.Join(vm.dir, "agent.yaml"), []byte(config), 0o600))
	vm.start("0", "countersign-agent run -c agent.yaml")
}

// as returns a shell of the user with this ID.
func (vm machine) as(user string) *harness.Terminal {
	shell := *vm.p.m
	shell.Dir = vm.dir
	shell.Env = []string{"PATH=" + vm.dir + ":/usr/bin:/bin", "SPIFFE_ENDPOINT_SOCKET=unix://" + vm.dir + "/agent.sock"}
	shell.Launcher = []string{"setpriv", "--reuid", user, "--regid", user, "--clear-groups", "--pdeathsig", "KILL"}
	return &shell
}

// start runs a command until the test ends, and returns the path of its log.
func (vm machine) start(user, line string) (log string) {
	t, shell := vm.p.T, vm.as(user)
	log = filepath.Join(vm.dir, harness.Random(8)+".log")
	vm.p.m.OK("install -m 0600 -o " + user + " /dev/null " + log)
	ctx, stop := context.WithCancel(vm.p.Ctx)
	shell.Ctx = ctx
	var running sync.WaitGroup
	running.Go(func() {
		_, _, err := shell.Run("exec " + line + " &> " + log)
		if ctx.Err() == nil {
			t.Errorf("%s has ended (error: %v), want it to keep running", line, err)
		}
	})
	t.Cleanup(func() {
		stop()
		running.Wait()
		t.Log(harness.TextOf(t, log))
	})
	harness.NoteRun(t, line)
	return log
}
