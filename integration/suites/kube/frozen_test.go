//go:build integration

package kube

import (
	"context"
	"encoding/json"
	"encoding/pem"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	admissionv1 "k8s.io/api/admission/v1"
	registrationv1 "k8s.io/api/admissionregistration/v1"
	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/deploy"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/webhook"
)

// webhookService stands for the members behind the webhook's Service. The test decides which connections lead to a
// frozen member, where kube-proxy would choose at random.
type webhookService struct {
	opened atomic.Int32 // the number of the newest connection
	frozen atomic.Int32 // connections up to this number get no answer
	down   atomic.Bool
}

type connectionNumber struct{}

func (s *webhookService) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	if r.Context().Value(connectionNumber{}).(int32) <= s.frozen.Load() {
		<-r.Context().Done()
		return
	}
	var review admissionv1.AdmissionReview
	if s.down.Load() || json.Unmarshal(body, &review) != nil {
		http.Error(w, "no member answers", http.StatusServiceUnavailable)
		return
	}

	added := mesh.Container
	patch := `[{"op": "add", "path": "/spec/initContainers", "value": [{"name": "` + added + `", "image": "a"}]}]`
	if r.URL.Path == webhook.TokenPath {
		added = "countersign-token"
		patch = `[{"op": "add", "path": "/spec/volumes/-", "value": {"name": "` + added + `", "emptyDir": {}}}]`
	}
	answer := &admissionv1.AdmissionResponse{UID: review.Request.UID, Allowed: true}
	if !strings.Contains(string(review.Request.Object.Raw), added) {
		answer.Patch, answer.PatchType = []byte(patch), new(admissionv1.PatchTypeJSONPatch)
	}
	w.Header().Set("Content-Type", "application/json")
	json.NewEncoder(w).Encode(admissionv1.AdmissionReview{TypeMeta: review.TypeMeta, Response: answer})
}

// serveChartsWebhooks gives the API server the chart's webhooks, with the address of s in place of the Service.
func serveChartsWebhooks(t *testing.T, k *harness.KubeAPI, s *webhookService) {
	server := httptest.NewUnstartedServer(s)
	server.Config.ConnContext = func(ctx context.Context, _ net.Conn) context.Context {
		return context.WithValue(ctx, connectionNumber{}, s.opened.Add(1))
	}
	server.StartTLS()
	t.Cleanup(server.Close)
	bundle := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})

	on := map[string]any{"enabled": true}
	objects, err := deploy.Render(deploy.Options{Values: map[string]any{
		"trustDomain": harness.TrustDomain, "mesh": on, "spire": on, "seal": map[string]any{"keySecret": "seal"},
	}})
	if err != nil {
		t.Fatal(err)
	}
	for object := range strings.SplitSeq(string(objects), "\n---\n") {
		if !strings.Contains(object, "\nkind: MutatingWebhookConfiguration\n") {
			continue
		}
		var c registrationv1.MutatingWebhookConfiguration
		if err := yaml.UnmarshalStrict([]byte(object), &c); err != nil {
			t.Fatal(err)
		}
		for i, h := range c.Webhooks {
			c.Webhooks[i].ClientConfig = registrationv1.WebhookClientConfig{
				URL: new(server.URL + *h.ClientConfig.Service.Path), CABundle: bundle,
			}
		}
		k.Must(http.MethodPost, "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations", &c, nil)
	}
}

func TestPodsAreCreatedBesideAFrozenMember(t *testing.T) {
	t.Parallel()
	k := harness.NewKubeAPI(t)
	m := k.Terminal()
	k.Namespace("legacy")
	k.Account("legacy", "default")
	k.Account("shop", "default")
	m.OK("kubectl label namespace shop " + mesh.Label + "=permissive")
	var service webhookService
	service.down.Store(true)
	serveChartsWebhooks(t, k, &service)
	create := func(namespace, spec string) (pod corev1.Pod, err error) {
		text := "{metadata: {name: a}, spec: {containers: [{name: main, image: a}], " + spec + "}}"
		if err := yaml.Unmarshal([]byte(text), &pod); err != nil {
			t.Fatal(err)
		}
		err = k.Do(http.MethodPost, "/api/v1/namespaces/"+namespace+"/pods?dryRun=All", &pod, &pod)
		return pod, err
	}

	// The tries let no pod past a webhook that is down, not even one that looks as if they had succeeded.
	const refusal = `failed calling webhook "mesh.countersign.io"`
	m.Refuses("kubectl run a --image=a -n shop --dry-run=server", refusal)
	_, err := create("shop", "initContainers: [{name: "+mesh.Container+", image: mine}]")
	if err == nil || !strings.Contains(err.Error(), "failed calling webhook") {
		t.Errorf("a pod with a proxy of its own: %v, want a refusal", err)
	}

	service.down.Store(false)
	const socket = "volumes: [{name: socket, hostPath: {path: /run/spire/sockets}}]"
	for name, c := range map[string]struct{ namespace, spec, want string }{
		"the mesh":       {"shop", "", mesh.Container},
		"SPIRE's socket": {"legacy", socket, "countersign-token"},
	} {
		for _, freeze := range []bool{false, true} {
			if freeze { // the member that has the open connections also gets the next two
				service.frozen.Store(service.opened.Load() + 2)
			}
			pod, err := create(c.namespace, c.spec)
			if err != nil || !strings.Contains(pod.Spec.String(), c.want) {
				t.Errorf("%s, frozen: %t: error %v and spec %v, want %s in it", name, freeze, err, pod.Spec, c.want)
			}
		}
	}
}
