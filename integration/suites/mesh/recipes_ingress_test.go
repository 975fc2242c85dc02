//go:build integration

package mesh

import (
	"net"
	"path/filepath"
	"strings"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

const (
	traefikTool = "proxies/bin/traefik"
	badGateway  = "error: 50[02]" // depending on when the reset reaches Traefik
)

// buildTraefik gives the node the image that the pages name.
func (p *meshPlay) buildTraefik() error {
	image := node.Image{
		Name: "docker.io/library/traefik:v3.7.1", Programs: []string{cluster.Tool(traefikTool)},
		Entrypoint: []string{"/traefik"},
	}
	// This adds the dynamic loader, which Traefik needs but ldd does not list.
	if err := image.AddLinked("/bin", "/bin/sh"); err != nil {
		return err
	}
	return p.N.Build(p.Ctx, image)
}

// ingressRecipe follows docs/access/mesh-recipes.md with Traefik as the controller and nginx as the application.
func ingressRecipe(shop *meshPlay) {
	t := shop.T
	page, ingress, legacy := shop.recipe(recipesPage), shop.in(t, "ingress"), shop.namespace("legacy", "")
	t.Cleanup(func() {
		if t.Failed() {
			ingress.showPods()
		}
	})
	shop.deploy(shop.webApp("web", 1))
	legacy.deploy(legacy.webApp("web", 1))
	shop.m.OK("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt " +
		"-subj /CN=shop -addext 'subjectAltName=DNS:*.example.org' && " +
		"kubectl create secret tls shop-tls -n shop --cert tls.crt --key tls.key")
	page.save("traefik.yaml", "traefik-mesh.yaml", "web-ingress.yaml")
	page.run("apply -f traefik.yaml")
	page.run("apply -f web-ingress.yaml")
	shop.m.OK("kubectl create ingress web -n legacy --class traefik --rule 'legacy.example.org/*=web:80'")
	// The node port plays the load balancer.
	harness.WriteFile(t, filepath.Join(shop.m.Dir, ".curlrc"), []byte("--cacert tls.crt\n--max-time 20\n--noproxy *\n"+
		"--connect-to ::"+node.Address+":"+ingress.nodePort("traefik")+"\n"))
	web := shop.ready("web", 1)
	ingress.ready("traefik", 1)
	toShop := page.line("curl")
	toLegacy := strings.Replace(toShop, "shop.", "legacy.", 1)

	// An intention does not help a controller without a proxy.
	page.run("--port 8080")
	shop.prints(shop.m, toLegacy, curlServed)
	shop.prints(shop.m, toShop, badGateway)

	page.run("mesh=permissive")
	page.run("kubectl patch")
	page.run("kubectl rollout")
	ingress.ready("traefik", 1)
	shop.prints(shop.m, toShop, curlServed)
	shop.prints(shop.m, toLegacy, curlServed)

	page.run("mesh status")
	page.run("mesh=strict")
	shop.prints(shop.m, toLegacy, badGateway)
	shop.encrypts(toShop)

	// This pod imitates cert-manager's solver, which the application's intention does not cover.
	solver := shop.webApp("solver", 1)
	solver.kind = ""
	asSolver := strings.NewReplacer("8080", "8089", "serviceAccountName: solver", "serviceAccountName: default",
		"configMap: {name: nginx}", "configMap: {name: solver}")
	shop.m.OK(`kubectl get configmap -n shop nginx -o jsonpath='{.data.nginx\.conf}' | sed s/8080/8089/g | ` +
		"kubectl create configmap -n shop solver --from-file nginx.conf=/dev/stdin")
	shop.Apply(asSolver.Replace(solver.manifest(shop.NS)))
	const challenge = "/.well-known/acme-challenge/token"
	shop.m.OK("kubectl create ingress solver -n shop --class traefik --rule shop.example.org" +
		challenge + "=solver:80")
	shop.ready("solver", 1)
	toSolver := "curl -q -fsS -m 20 --noproxy '*' -H 'Host: shop.example.org' " + net.JoinHostPort(node.Address,
		ingress.m.OK("kubectl get service -n ingress traefik -o jsonpath='{.spec.ports[1].nodePort}'")) + challenge
	shop.prints(shop.m, toSolver, badGateway)
	page.run("--port 8089")
	shop.prints(shop.m, toSolver, "^"+challenge)

	// The application has no plaintext port, and the intention is for the controller alone.
	shop.prints(shop.m, "curl -q -sS -m 20 --noproxy '*' "+net.JoinHostPort(web.Status.PodIP, "8080"), curlReset)
	shop.ready("stranger", 1).refused(byHTTP("web.shop"))

	// A strict controller still watches the API, so it finds a new pod.
	shop.restart("deployment/web")
	shop.ready("web", 1)
	shop.prints(shop.m, toShop, curlServed)

	shop.rule(ingress.id("traefik"), shop.id("web"), "--deny")
	shop.prints(shop.m, toShop, badGateway)
}
