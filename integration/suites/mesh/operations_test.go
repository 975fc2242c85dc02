//go:build integration

package mesh

import (
	"bufio"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
)

// meshOperations has what operators meet after the first day.
func meshOperations(p *meshPlay) {
	p.sideBySide(map[string]func(*meshPlay){
		"permissive_port": meshPermissivePort, "webhook": meshWebhook, "idle_backend": meshIdleBackend,
		"resources": meshResources,
	})
}

// advice waits until the status has an obstacle with the text, and returns what it says to paste.
func (p *meshPlay) advice(text string) (paste string) {
	p.T.Helper()
	p.statusShows("the obstacle "+text, func(n meshNamespace) bool {
		for _, o := range n.Obstacles {
			if strings.Contains(o.What, text) {
				paste = o.Paste
			}
		}
		return paste != ""
	})
	return paste
}

// annotate puts a line of YAML among the annotations of a Deployment's pods, and waits for the rollout.
func (p *meshPlay) annotate(deployment, line string) {
	p.T.Helper()
	p.m.OK(fmt.Sprintf("kubectl patch -n %s deployment/%s -p 'spec: {template: {metadata: {annotations: {%s}}}}' && "+
		"kubectl rollout status --timeout=3m -n %[1]s deployment/%s", p.NS, deployment, line))
}

// fromNode calls as a client without a proxy.
func (p *meshPlay) fromNode(address string) error {
	_, faults, err := p.m.Run("curl -sSf --noproxy '*' -m 10 http://" + address + "/")
	if err != nil {
		return fmt.Errorf("%w: %s", err, faults)
	}
	return nil
}

// meshPermissivePort follows the advice about a load balancer's calls while a strict caller keeps calling.
func meshPermissivePort(p *meshPlay) {
	p = p.namespace("ports", "strict")
	client, load := p.withLoad(1)
	service := p.m.OK("kubectl get service -n ports web -o jsonpath={.spec.clusterIP}")
	client.reaches(byHTTP("web.ports"))
	if p.fromNode(service) == nil {
		p.T.Fatal("a strict port accepts plaintext")
	}
	paste := p.advice("port 8080 of ports/web is called in plaintext")
	unharmed("following the advice", func() {
		p.annotate("web", paste)
		p.ready("web", 1)
	}, load)
	p.eventually("the node reaches the port", func() error { return p.fromNode(service) })
	client.onTheWire(false, byHTTP("web.ports"))
	p.statusShows("no obstacle", func(n meshNamespace) bool { return len(n.Obstacles) == 0 })
	p.rule(p.id("client"), p.id("web"), "--deny")
	client.refusedSoon(byHTTP("web.ports"))
	p.must(p.fromNode(service))
}

// selfSigned returns a server's certificate and key in PEM.
func (p *meshPlay) selfSigned(host string) (cert, key string) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	p.must(err)
	template := &x509.Certificate{DNSNames: []string{host}, NotAfter: time.Now().Add(time.Hour)}
	der, certErr := x509.CreateCertificate(rand.Reader, template, template, private.Public(), private)
	pkcs8, keyErr := x509.MarshalPKCS8PrivateKey(private)
	p.must(errors.Join(certErr, keyErr))
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})),
		string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: pkcs8}))
}

// meshWebhook takes the namespace of an admission webhook to strict before the API server has ever called it.
func meshWebhook(p *meshPlay) {
	p = p.namespace("hooks", "permissive")
	cert, key := p.selfSigned("hook.hooks.svc")
	p.deploy(meshApp{
		name: "hook", kind: "Deployment", service: "ports: [{port: 443, targetPort: 9443}]",
		containers: []string{container("main", toolsImage, "", "/pod", "review", ":9443", cert+key)},
	})
	p.Apply(`
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: hook}
webhooks:
  - name: hook.example.org
    admissionReviewVersions: [v1]
    sideEffects: None
    objectSelector: {matchLabels: {checked: "yes"}}
    rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [configmaps]}]
    clientConfig: {service: {name: hook, namespace: hooks}, caBundle: ` +
		base64.StdEncoding.EncodeToString([]byte(cert)) + "}\n")
	p.ready("hook", 1)
	p.annotate("hook", p.advice("port 9443 of hooks/hook for the admission webhook hook.example.org"))
	pod := p.ready("hook", 1)
	p.statusShows("no obstacle and no gap", func(n meshNamespace) bool {
		return len(n.Obstacles) == 0 && !strings.Contains(fmt.Sprint(n.Doubts), "API server")
	})
	p.label("strict")
	p.must(pod.follow("countersign-proxy").Out.Wait(p.Ctx, "strict mode", func(lines []string) bool {
		return strings.Contains(fmt.Sprint(lines), "strict=true")
	}))
	p.m.Refuses(piped("{apiVersion: v1, kind: ConfigMap, metadata: {name: a, labels: {checked: 'yes'}}}\n",
		"kubectl create -n hooks --dry-run=server -f -"), "the webhook has answered")
}

// meshIdleBackend checks that plaintext does not get a caller with a proxy past a deny in a permissive namespace.
func meshIdleBackend(p *meshPlay) {
	p = p.namespace("idle", "permissive")
	p.allowAll()
	direct := clientApp("direct", "")
	direct.annotations = `countersign.io/skip-outbound-ports: "80"`
	p.deploy(p.webApp("web", 1), clientApp("client", ""), direct)
	p.ready("web", 1)
	client, web := p.ready("client", 1), byHTTP("web.idle")
	p.deploy(meshApp{name: "migrate", annotations: `countersign.io/inject: "false"`, containers: []string{
		container("main", toolsImage, "ports: [{name: http, containerPort: 8080}], "+
			"readinessProbe: {tcpSocket: {port: http}}", "/pod", "pause"),
	}})
	p.await("migrate", "the pod runs", func(o *corev1.Pod) bool { return o.Status.Phase == corev1.PodRunning })
	p.m.OK("kubectl label -n idle pod/migrate --overwrite app=web")
	p.statusShows("both kinds of pods", func(n meshNamespace) bool {
		return len(n.Services) == 1 && n.Services[0].Pods == 2 && n.Services[0].Meshed == 1
	})
	client.onTheWire(false, web)
	skipping := p.ready("direct", 1)
	skipping.onTheWire(true, web)
	p.rule(p.id("*"), p.id("web"), "--deny", "--port", "8080")
	client.refusedSoon(web)
	client.refused(web)
	skipping.refusedSoon(web)
}

// meshResources has pods admitted with a proxy that would be admitted without one.
func meshResources(p *meshPlay) {
	for i, c := range []struct{ kind, spec, annotation, want string }{
		{"LimitRange", "limits: [{type: Container, min: {cpu: 50m, memory: 64Mi}}]", "", "50m 0 64Mi 256Mi"},
		{"LimitRange", "limits: [{type: Container, maxLimitRequestRatio: {memory: 4}}]", "", "10m 0 64Mi 256Mi"},
		{"LimitRange", "limits: [{type: Container, max: {cpu: 100m, memory: 128Mi}}]", "", "10m 100m 32Mi 128Mi"},
		{"ResourceQuota", "hard: {limits.cpu: 1, limits.memory: 1Gi, requests.cpu: 1}", "", "10m 500m 32Mi 256Mi"},
		{"ResourceQuota", "hard: {limits.cpu: 300m}", "limits.cpu=200m", "10m 200m 32Mi 256Mi"},
	} {
		q := p.namespace(fmt.Sprint("limits-", i), "strict")
		q.Apply(fmt.Sprintf("{apiVersion: v1, kind: %s, metadata: {name: a, namespace: %s}, spec: {%s}}",
			c.kind, q.NS, c.spec))
		q.m.OK("kubectl annotate namespace " + q.NS + " countersign.io/proxy-resources=" + c.annotation +
			" && kubectl label namespace " + q.NS + " pod-security.kubernetes.io/enforce-")
		q.eventually("a pod is admitted under "+c.spec, func() error {
			pod := corev1.Pod{Spec: corev1.PodSpec{Containers: []corev1.Container{{Name: "main", Image: toolsImage}}}}
			pod.Name, pod.Spec.Containers[0].Resources.Limits = "trial", corev1.ResourceList{
				"cpu": resource.MustParse("100m"), "memory": resource.MustParse("128Mi"),
			}
			if err := q.N.Do(q.Ctx, "POST", q.Pods()+"?dryRun=All", pod, &pod); err != nil {
				return err
			}
			r := pod.Spec.InitContainers[0].Resources
			got := fmt.Sprint(r.Requests.Cpu(), r.Limits.Cpu(), r.Requests.Memory(), r.Limits.Memory())
			if got != c.want {
				return fmt.Errorf("the proxy has %s, want %s", got, c.want)
			}
			return nil
		})
	}
	meshSmallProxy(p.namespace("small", "permissive"))
}

// meshSmallProxy checks that a proxy refuses connections before they exceed its own pod's memory limit.
func meshSmallProxy(p *meshPlay) {
	app := natsApp()
	app.annotations = `countersign.io/proxy-resources: limits.memory=64Mi, countersign.io/protocols: 4222=server-first`
	p.deploy(app)
	pod := p.ready("nats", 1)
	greeted := func() error {
		c, err := p.N.Dial(p.Ctx, "tcp", pod.Status.PodIP+":4222")
		if err != nil {
			return err
		}
		p.T.Cleanup(func() { c.Close() })
		c.SetDeadline(time.Now().Add(time.Minute))
		_, err = bufio.NewReader(c).ReadString('\n')
		return err
	}
	p.eventually("the server greets", greeted)
	open := 1
	for open < 1000 && greeted() == nil {
		open++
	}
	p.must(pod.follow("countersign-proxy").Out.Wait(p.Ctx, "a refusal", func(lines []string) bool {
		return open == 1000 ||
			slices.ContainsFunc(lines, func(l string) bool { return strings.Contains(l, "too many connections") })
	}))
	if restarts := containerStatus(p.Get(pod.Name), "countersign-proxy").RestartCount; open < 300 || open > 600 ||
		restarts > 0 {
		p.T.Errorf("the proxy took %d connections, and was restarted %d times", open, restarts)
	}
}
