//go:build integration

package mesh

import (
	"net"
	"path/filepath"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// strangersGateway asks for the port and the host name of the page's Gateway.
const strangersGateway = `
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: stranger, namespace: default}
spec:
  gatewayClassName: traefik
  listeners:
  - {name: https, protocol: HTTPS, port: 8443, hostname: shop.example.org, tls: {certificateRefs: [{name: a}]}}
`

// gatewayRecipe follows docs/access/mesh-gateway-api.md, with nginx as the application.
func gatewayRecipe(shop *meshPlay) {
	const definitions = "https://github.com/kubernetes-sigs/gateway-api/releases/download/v1.5.1/standard-install.yaml"
	t := shop.T
	page := shop.recipe("access/mesh-gateway-api.md", definitions, cluster.Tool("gatewayapi/standard"))
	gateway := shop.in(t, "gateway")
	t.Cleanup(func() {
		if t.Failed() {
			gateway.showPods()
		}
	})
	shop.deploy(shop.webApp("storefront", 1))
	shop.m.OK("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt " +
		"-subj /CN=shop -addext subjectAltName=DNS:shop.example.org")

	page.save("gateway.yaml", "storefront-route.yaml")
	page.run("--server-side")
	shop.m.OK("kubectl wait --for=condition=Established --timeout=2m crd/{gatewayclasses,gateways,httproutes}" +
		".gateway.networking.k8s.io")
	harness.WriteFile(t, filepath.Join(shop.m.Dir, "stranger.yaml"), []byte(strangersGateway))
	shop.m.OK("kubectl apply -f stranger.yaml")
	page.run("apply -f gateway.yaml")
	page.run("create secret")
	page.run("kubectl rollout")
	page.run("apply -f storefront-route.yaml")

	// The node port plays the load balancer.
	harness.WriteFile(t, filepath.Join(shop.m.Dir, ".curlrc"), []byte("--cacert tls.crt\n--max-time 20\n--noproxy *\n"+
		"--connect-to ::"+node.Address+":"+gateway.nodePort("traefik")+"\n"))
	backend, toShop := shop.ready("storefront", 1), page.line("curl")
	shop.prints(shop.m, "kubectl get httproute -n shop storefront -o jsonpath='{..conditions[*].status}'",
		"^True True$")

	// Traefik has ignored the Gateway of a namespace that the page does not list, although that one came first.
	shop.prints(shop.m, "kubectl get gateway -n default stranger -o jsonpath='{.status.conditions[*].status}'",
		"^Unknown Unknown$")

	// A route alone opens nothing.
	shop.prints(shop.m, toShop, badGateway)
	page.run("intention create")
	shop.prints(shop.m, toShop, curlServed)
	shop.encrypts(toShop)
	shop.prints(shop.m, "curl -q -sS -m 20 --noproxy '*' "+net.JoinHostPort(backend.Status.PodIP, "8080"), curlReset)

	// The backend sees the gateway's identity, so a pod that is denied gets through the gateway.
	shop.rule(shop.id("visitor"), shop.id("storefront"), "--deny")
	visitor := clientApp("visitor", "")
	visitor.annotations = "countersign.io/skip-outbound-ports: '443'"
	shop.deploy(visitor)
	caller := shop.ready("visitor", 1)
	caller.refused(byHTTP("storefront.shop"))
	shop.eventually("the denied pod is served through the gateway", func() error {
		_, err := caller.try(func(word string) []string {
			return []string{
				"/curl", "-sSfk", "-m", "20", "--connect-to", "::traefik.gateway:", "https://shop.example.org/" + word,
			}
		})
		return err
	})

	// The gateway still watches the API, so it finds a new pod.
	shop.restart("deployment/storefront")
	shop.ready("storefront", 1)
	shop.prints(shop.m, toShop, curlServed)

	shop.rule(gateway.id("traefik"), shop.id("storefront"), "--deny")
	shop.prints(shop.m, toShop, badGateway)
}
