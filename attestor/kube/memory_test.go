//go:build !quick

package kube

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer/protobuf"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
)

// BenchmarkListMemory lists maxPods pods into a podTable, with our loop and with client-go's reflector. It reports the
// peak memory of the whole process, so run one case at a time. docs/dev/WATCHES.md has the command.
func BenchmarkListMemory(b *testing.B) {
	for _, way := range []string{"ours", "reflector", "trimmed", "streamed"} {
		b.Run(way, func(b *testing.B) {
			server := httptest.NewServer(generatedPods{streams: way == "streamed"})
			defer server.Close()
			pods := metadata.NewForConfigOrDie(&rest.Config{Host: server.URL, QPS: -1}).Resource(resources()["pods"])
			a := newAPIServer(Config{Now: time.Now, ListTimeout: time.Minute}, "bench", "")
			to := &podTable{a: a}
			for b.Loop() {
				var err error
				if way == "ours" {
					_, err = list(b.Context(), a, metadataFrom(pods), "", table(to))
				} else {
					err = listByReflector(b.Context(), pods, to, way != "reflector")
				}
				if _, n, _ := a.pods.status(); err != nil || n != maxPods {
					b.Fatalf("listed %d pods: %v", n, err)
				}
			}
			var usage syscall.Rusage
			if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
				b.Fatal(err)
			}
			b.ReportMetric(float64(usage.Maxrss)/1024, "peak-MiB")
		})
	}
}

// listByReflector runs a reflector until it has delivered one list.
func listByReflector(ctx context.Context, pods metadata.Getter, to table, trim bool) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	source := &cache.ListWatch{
		WatchFuncWithContext: pods.Watch,
		ListWithContextFunc: func(ctx context.Context, opts metav1.ListOptions) (runtime.Object, error) {
			page, err := pods.List(ctx, opts)
			if err == nil && trim {
				for i := range page.Items {
					trimPod(&page.Items[i])
				}
			}
			return page, err
		},
	}
	store := tableStore{to: to, done: cancel}
	return cache.NewReflector(source, &metav1.PartialObjectMetadata{}, store, 0).ListAndWatchWithContext(ctx)
}

func trimPod(m *metav1.PartialObjectMetadata) {
	*m = metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Name: m.Name, Namespace: m.Namespace, UID: m.UID}}
}

// tableStore passes a reflector's list to a table and keeps nothing itself.
type tableStore struct {
	cache.ReflectorStore
	to   table
	done func()
}

func (s tableStore) Replace(list []any, _ string) error {
	s.to.begin()
	for _, m := range list {
		s.to.listed(m.(*metav1.PartialObjectMetadata))
	}
	s.to.commit()
	s.done()
	return nil
}

// Transformer applies to streamed lists only.
func (tableStore) Transformer() cache.TransformFunc {
	return func(m any) (any, error) {
		trimPod(m.(*metav1.PartialObjectMetadata))
		return m, nil
	}
}

// generatedPods serves maxPods pods, either in pages or as a streamed list. It holds one page at most.
type generatedPods struct{ streams bool }

func (g generatedPods) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.URL.Query().Has("watch") != g.streams {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	w.Header().Set("Content-Type", runtime.ContentTypeProtobuf)
	encode := func(kind string, o runtime.Object) []byte {
		var out bytes.Buffer
		o.GetObjectKind().SetGroupVersionKind(metav1.SchemeGroupVersion.WithKind(kind))
		protobuf.NewSerializer(nil, nil).Encode(o, &out)
		return out.Bytes()
	}
	if g.streams {
		frames := protobuf.LengthDelimitedFramer.NewFrameWriter(w)
		send := func(kind watch.EventType, m metav1.ObjectMeta) {
			raw := encode("PartialObjectMetadata", &metav1.PartialObjectMetadata{ObjectMeta: m})
			event, _ := (&metav1.WatchEvent{Type: string(kind), Object: runtime.RawExtension{Raw: raw}}).Marshal()
			frames.Write(event)
		}
		for i := range maxPods {
			send(watch.Added, generatedPod(i))
		}
		send(watch.Bookmark, metav1.ObjectMeta{
			Annotations: map[string]string{metav1.InitialEventsAnnotationKey: "true"},
		})
		return
	}
	var page metav1.PartialObjectMetadataList
	first, _ := strconv.Atoi(r.URL.Query().Get("continue"))
	for i := range listPage {
		page.Items = append(page.Items, metav1.PartialObjectMetadata{ObjectMeta: generatedPod(first + i)})
	}
	if next := first + listPage; next < maxPods {
		page.Continue = strconv.Itoa(next)
	}
	w.Write(encode("PartialObjectMetadataList", &page))
}

// generatedPod resembles the pod of a Deployment.
func generatedPod(i int) metav1.ObjectMeta {
	app := fmt.Sprintf("service-%d", i/10)
	set := app + "-7d9f8c6b5d"
	uid := func(n int) types.UID { return types.UID(fmt.Sprintf("6f1c2a9e-3b7d-4c58-9e21-%012x", n)) }
	managed := func(by string, size int) metav1.ManagedFieldsEntry {
		fields := metav1.NewFieldsV1(`{"f:` + strings.Repeat("x", size) + `":{}}`)
		return metav1.ManagedFieldsEntry{Manager: by, Operation: "Update", APIVersion: "v1", FieldsV1: fields}
	}
	return metav1.ObjectMeta{
		Name: fmt.Sprintf("%s-%05x", set, i), GenerateName: set + "-", Namespace: fmt.Sprintf("team-%d", i/500),
		UID: uid(i), ResourceVersion: strconv.Itoa(i + 1),
		Labels: map[string]string{
			"app.kubernetes.io/name": app, "app.kubernetes.io/instance": app, "app.kubernetes.io/version": "1.4.2",
			"pod-template-hash": "7d9f8c6b5d",
		},
		Annotations: map[string]string{"prometheus.io/scrape": "true", "prometheus.io/port": "9090"},
		OwnerReferences: []metav1.OwnerReference{
			{APIVersion: "apps/v1", Kind: "ReplicaSet", Name: set, UID: uid(maxPods + i/10), Controller: new(true)},
		},
		ManagedFields: []metav1.ManagedFieldsEntry{managed("kube-controller-manager", 900), managed("kubelet", 600)},
	}
}
