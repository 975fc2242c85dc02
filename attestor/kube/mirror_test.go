package kube

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/runtime/serializer/protobuf"
	"k8s.io/apimachinery/pkg/runtime/serializer/streaming"
	"k8s.io/apimachinery/pkg/types"
)

// mirrorLog has one channel of events for each resource.
type mirrorLog map[string]chan string

func (l mirrorLog) object(verb string, o metav1.Object) {
	resource := map[string]string{"*v1.Pod": Pods, "*v1.EndpointSlice": EndpointSlices}[fmt.Sprintf("%T", o)]
	l[resource] <- verb + " " + o.GetName()
}

func (l mirrorLog) Put(o metav1.Object)  { l.object("put", o) }
func (l mirrorLog) Drop(o metav1.Object) { l.object("drop", o) }
func (l mirrorLog) Listed(resource string, names map[types.NamespacedName]struct{}) {
	l[resource] <- fmt.Sprint("listed ", len(names))
}

func (l mirrorLog) Watching(resource string, fault error) {
	select {
	case l[resource] <- fmt.Sprint("watching ", fault):
	default: // a fault repeats
	}
}

func TestMirror(t *testing.T) {
	scheme := runtime.NewScheme() // client-go's own would compile every API group of Kubernetes for this test
	if err := errors.Join(corev1.AddToScheme(scheme), discoveryv1.AddToScheme(scheme)); err != nil {
		t.Fatal(err)
	}
	encoder := serializer.NewCodecFactory(scheme).EncoderForVersion(protobuf.NewSerializer(scheme, scheme),
		schema.GroupVersions{corev1.SchemeGroupVersion, discoveryv1.SchemeGroupVersion})
	pod := func(name string) corev1.Pod {
		return corev1.Pod{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: name, ResourceVersion: "2"}}
	}
	var podWatches atomic.Int64
	api := &fakeAPI{token: "t"}
	api.Server = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		q, resource := r.URL.Query(), path.Base(r.URL.Path)
		if !strings.HasPrefix(r.Header.Get("Accept"), runtime.ContentTypeProtobuf) ||
			(q.Get("fieldSelector") == unfinished) != (resource == Pods) {
			t.Errorf("%s with %v", r.URL, r.Header)
		}
		w.Header().Set("Content-Type", runtime.ContentTypeProtobuf)
		switch {
		case resource == Services:
			api.status(w, http.StatusForbidden, metav1.StatusReasonForbidden, "no")
		case q.Get("watch") == "true":
			w.Header().Set("Content-Type", runtime.ContentTypeProtobuf+";stream=watch")
			events := streaming.NewEncoder(protobuf.LengthDelimitedFramer.NewFrameWriter(w),
				protobuf.NewRawSerializer(scheme, scheme))
			send := func(kind string, o runtime.Object) {
				raw := runtime.RawExtension{Raw: []byte(runtime.EncodeOrDie(encoder, o))}
				events.Encode(&metav1.WatchEvent{Type: kind, Object: raw})
			}
			if resource == Pods && podWatches.Add(1) == 1 {
				send("ADDED", new(pod("c")))
				send("DELETED", new(pod("a")))
				send("ERROR", &metav1.Status{Code: http.StatusGone, Reason: metav1.StatusReasonExpired})
			}
			w.(http.Flusher).Flush()
			<-r.Context().Done()
		case resource == Pods && q.Get("continue") == "":
			encoder.Encode(&corev1.PodList{ListMeta: metav1.ListMeta{Continue: "b"}, Items: []corev1.Pod{pod("a")}}, w)
		case resource == Pods:
			encoder.Encode(&corev1.PodList{Items: []corev1.Pod{pod("b")}}, w)
		case r.URL.Path == "/apis/discovery.k8s.io/v1/endpointslices":
			items := []discoveryv1.EndpointSlice{{ObjectMeta: metav1.ObjectMeta{Name: "s"}}}
			encoder.Encode(&discoveryv1.EndpointSliceList{Items: items}, w)
		default:
			encoder.Encode(&corev1.NamespaceList{}, w)
		}
	}))
	defer api.Close()
	v, _ := New(Config{Log: slog.New(slog.DiscardHandler), Now: time.Now, RetryInterval: time.Millisecond})
	log := mirrorLog{}
	for _, resource := range Mirrored() {
		log[resource] = make(chan string, 100)
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithTimeout(t.Context(), deadline)
	defer cancel()
	kubeconfig := api.kubeconfig(t)
	wg.Go(func() { v.Mirror(ctx, "main", kubeconfig, log) })

	list := []string{"put a", "put b", "listed 2", "watching <nil>"}
	for resource, want := range map[string][]string{
		Pods:           slices.Concat(list, []string{"put c", "drop a"}, list), // an expired watch is no fault
		EndpointSlices: {"put s", "listed 1", "watching <nil>"},
		Namespaces:     {"listed 0", "watching <nil>"},
		Services:       {"list on services"},
	} {
		for _, event := range want {
			select {
			case got := <-log[resource]:
				got, _, _ = strings.Cut(got, ". Details: ") // the API server's own words follow our advice
				if !strings.HasSuffix(got, event) {
					t.Fatalf("%s: %q, want %q", resource, got, event)
				}
			case <-ctx.Done():
				t.Fatalf("%s: no %q", resource, event)
			}
		}
	}
}
