// Package inject adds the mesh's proxy to a pod. Pod is the one function behind the webhook and countersign inject;
// Manifests applies it to files. It edits plain JSON values, so fields that this release does not know are kept. Token
// does the same for pods that lack only a token.
//
// Pod first takes out an earlier injection, and then injects anew. So a second pass changes nothing, changed
// annotations and settings take effect, and nothing that a pod brings under the proxy's name is ever run.
package inject

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	kubejson "k8s.io/apimachinery/pkg/util/json"

	"countersign.io/countersign/mesh"
)

const driver = "csi.countersign.io"

// maxSettingsBytes keeps the proxy's argument below the 128 KiB that Linux allows for one.
const maxSettingsBytes = 100 << 10

// Settings describe the proxy's container.
type Settings struct {
	Image      string // of countersign-agent; required
	PullPolicy string // default IfNotPresent
	// PullSecrets are added to the pod's imagePullSecrets. They name Secrets of the pod's own namespace.
	PullSecrets []string
	// Requests and Limits map resource names to quantities. If both are empty, small defaults apply.
	Requests, Limits map[string]string
	// MetricsReaders become mesh.Pod.MetricsReaders. With any, the container names its ports for a scraper.
	MetricsReaders []string
	// HookKey is a secret from which the paths of hooks are derived. Without it they are random.
	HookKey []byte
	// Cluster, if it is set, fits the proxy to Namespace, which is the pod's, and checks the names in annotations.
	Cluster   Cluster
	Namespace string
}

// Cluster is what the webhook knows beside the pod. Its methods MUST NOT ask the API server: anybody can call the
// webhook.
type Cluster interface {
	// Namespace returns nil if there is no such namespace. current is false while the answer may be incomplete.
	Namespace(name string) (ns *Namespace, current bool)
	// Service returns nil if there is no such Service.
	Service(mesh.Service) *Service
}

// Namespace is what decides the settings of a namespace's proxies.
type Namespace struct {
	Resources string                  // the value of mesh.AnnotationResources
	Ranges    []corev1.LimitRangeItem // those for containers
	Quota     []corev1.ResourceName   // what its ResourceQuotas count

	PostQuantum string // the value of the annotation countersign.io/post-quantum
}

// Service is what decides whether the annotation mesh.AnnotationOutside can name a Service.
type Service struct {
	Alias bool     // its type is ExternalName
	Ports []uint16 // its TCP ports, if it has a cluster IP
}

// Result is the outcome for a pod that is not refused.
type Result struct {
	Spec     map[string]any // replaces the pod's spec; nil if that stays as it is
	Warnings []string
	// ReplacedImage is the image of the proxy that the pod came with, if the new proxy has another.
	ReplacedImage string

	random bool // the same input would give another result
}

type object = map[string]any

// pod is the part of a pod, or of a pod template, that the injection reads.
type pod struct {
	Metadata struct {
		Labels      map[string]string `json:"labels"`
		Annotations map[string]string `json:"annotations"`
	} `json:"metadata"`
	Spec struct {
		HostNetwork      bool              `json:"hostNetwork"`
		OS               named             `json:"os"`
		NodeSelector     map[string]string `json:"nodeSelector"`
		SecurityContext  security          `json:"securityContext"`
		InitContainers   []container       `json:"initContainers"`
		Containers       []container       `json:"containers"`
		Volumes          []volume          `json:"volumes"`
		ImagePullSecrets []named           `json:"imagePullSecrets"`
	} `json:"spec"`
}

type named struct {
	Name string `json:"name"`
}

type security struct {
	RunAsUser *int64 `json:"runAsUser"`
}

type container struct {
	Name  string   `json:"name"`
	Args  []string `json:"args"`
	Ports []struct {
		Name     string `json:"name"`
		Port     int    `json:"containerPort"`
		Protocol string `json:"protocol"`
	} `json:"ports"`
	SecurityContext security `json:"securityContext"`
	VolumeMounts    []named  `json:"volumeMounts"`

	fields object // the container itself, to be edited
}

type volume struct {
	Name string `json:"name"`
	CSI  struct {
		Driver     string            `json:"driver"`
		Attributes map[string]string `json:"volumeAttributes"`
	} `json:"csi"`
	HostPath struct {
		Path string `json:"path"`
	} `json:"hostPath"`
}

// injection is the work on one pod.
type injection struct {
	pod
	spec     object      // the pod's spec, to be edited
	programs []container // all containers and init containers but the proxy
	earlier  container   // the proxy that the pod came with, if any
	faults   []string
	warnings []string
	random   bool

	replacedImage string
}

// Pod takes the JSON of a pod or a pod template. An error refuses the pod, and names its faults.
func Pod(data []byte, s Settings) (Result, error) {
	in, err := read(data)
	if err != nil {
		return Result{}, err
	}
	before := encode(in.spec)
	hooks := in.restoreHandlers()
	if why := in.skipReason(); why != "" {
		in.warn("the pod gets no proxy and is outside the mesh: %s", why)
		if in.earlier.fields != nil {
			in.replace("initContainers", mesh.Container, nil)
			in.replace("volumes", mesh.Volume, nil)
		}
	} else if settings := in.readAnnotations(); settings != nil {
		settings.MetricsReaders = s.MetricsReaders
		in.check(settings)
		in.warnOfOtherMesh()
		in.checkOutside(settings, s.Cluster)
		in.rewriteHandlers(settings, hooks, s.HookKey)
		in.addProxy(settings, s)
	}
	if len(in.faults) > 0 {
		return Result{}, errors.New(strings.Join(in.faults, "; "))
	}
	if bytes.Equal(before, encode(in.spec)) {
		return Result{Warnings: in.warnings}, nil
	}
	return Result{Spec: in.spec, Warnings: in.warnings, ReplacedImage: in.replacedImage, random: in.random}, nil
}

// read decodes the pod twice: as types to read, and as plain values to edit. Like the API server, and unlike
// encoding/json, the decoder minds the case of names.
func read(data []byte) (*injection, error) {
	var whole object
	if err := kubejson.Unmarshal(data, &whole); err != nil {
		return nil, fmt.Errorf("reading the pod: %w", err)
	}
	in := &injection{}
	// Encoding it again drops duplicate names, so both forms have the same lists.
	if err := kubejson.Unmarshal(encode(whole), &in.pod); err != nil {
		return nil, explainType(err)
	}
	if len(in.Spec.Containers) == 0 {
		return nil, errors.New("the pod has no spec.containers. Give a whole pod, not a patch")
	}
	in.spec = child(whole, "spec")
	for _, key := range []string{"initContainers", "containers"} {
		list := in.Spec.Containers
		if key == "initContainers" {
			list = in.Spec.InitContainers
		}
		for i, c := range list {
			c.fields, _ = items(in.spec, key)[i].(object)
			switch {
			case c.Name == "":
				return nil, fmt.Errorf("spec.%s[%d] has no name. Give the container a name", key, i)
			case c.Name != mesh.Container:
				in.programs = append(in.programs, c)
			case key == "containers":
				return nil, fmt.Errorf("spec.containers[%d] has the name %s, which is reserved for the mesh's proxy. "+
					"Rename the container", i, c.Name)
			default:
				in.earlier = c
			}
		}
	}
	return in, nil
}

// explainType words a decoder's error for people who write YAML.
func explainType(err error) error {
	e, ok := errors.AsType[*json.UnmarshalTypeError](err)
	if !ok {
		return err
	}
	want := map[reflect.Kind]string{
		reflect.String: "a string, so a value such as \"false\" or \"8080\" needs quotes", reflect.Slice: "a list",
		reflect.Bool: "true or false without quotes", reflect.Map: "a mapping", reflect.Struct: "a mapping",
	}[e.Type.Kind()]
	return fmt.Errorf("%.200s has a value of type %.40s, but must be %s",
		e.Field, e.Value, cmp.Or(want, "a whole number without quotes"))
}

// skipReason says why the pod gets no proxy. The chart's matchConditions repeat these conditions.
func (in *injection) skipReason() string {
	_, mirror := in.Metadata.Annotations["kubernetes.io/config.mirror"]
	switch {
	case in.Metadata.Annotations[mesh.AnnotationInject] == "false":
		return "it has the annotation " + mesh.AnnotationInject + `: "false"`
	case in.Spec.HostNetwork:
		return "it uses hostNetwork"
	case in.Spec.OS.Name == "windows" || in.Spec.NodeSelector["kubernetes.io/os"] == "windows":
		return "it runs on Windows"
	case mirror:
		return "it is a static pod, which the kubelet runs from a file"
	}
	return ""
}

func (in *injection) addProxy(settings *mesh.Pod, s Settings) {
	encoded := settings.Encode()
	if len(encoded) > maxSettingsBytes {
		in.refuse("the pod's probes and lifecycle hooks are too large for the proxy (%d bytes, the limit is %d). "+
			"Shorten their paths and headers",
			len(encoded), maxSettingsBytes)
	}
	field := func(name, path string) object {
		return object{"name": name, "valueFrom": object{"fieldRef": object{"apiVersion": "v1", "fieldPath": path}}}
	}
	ready := func(period, failures int) object {
		return object{
			"httpGet": proxyGet("/ready", settings), "periodSeconds": period, "timeoutSeconds": 5,
			"failureThreshold": failures,
		}
	}
	// The admission plugin AlwaysPullImages sets this between the webhook's two invocations, and insists on it later.
	if text(in.earlier.fields, "imagePullPolicy") == "Always" {
		s.PullPolicy = "Always"
	}
	s.PullPolicy = cmp.Or(s.PullPolicy, "IfNotPresent")
	if image := text(in.earlier.fields, "image"); image != s.Image {
		in.replacedImage = image
	}
	ns := in.namespace(s)
	proxy := object{
		"name": mesh.Container, "image": s.Image, "imagePullPolicy": s.PullPolicy, "restartPolicy": "Always",
		"args": []any{"proxy", mesh.PodFlag + encoded},
		"env": []any{
			field(mesh.EnvNamespace, "metadata.namespace"), field(mesh.EnvPodIP, "status.podIP"),
			object{"name": "SPIFFE_ENDPOINT_SOCKET", "value": "unix://" + mesh.VolumePath + "/agent.sock"},
		},
		// A restart does not help a proxy that waits for its agent or a member, and the kubelet's back-off would
		// delay the pod once they are back.
		"startupProbe":   ready(1, 3600),
		"readinessProbe": ready(2, 5),
		// A proxy that hangs is replaced within restartSeconds. It cannot drain, so it gets no time for that.
		"livenessProbe": object{
			"httpGet": proxyGet("/live", settings), "periodSeconds": 5, "timeoutSeconds": 5, "failureThreshold": 3,
			"terminationGracePeriodSeconds": 1,
		},
		"resources": in.resources(s, ns),
		"securityContext": object{
			"runAsUser": mesh.ProxyUser, "runAsGroup": mesh.ProxyUser, "runAsNonRoot": true,
			"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true,
			"capabilities": object{"drop": []any{"ALL"}}, "seccompProfile": object{"type": "RuntimeDefault"},
		},
		"terminationMessagePolicy": "FallbackToLogsOnError",
		"volumeMounts":             []any{object{"name": mesh.Volume, "mountPath": mesh.VolumePath, "readOnly": true}},
	}
	if value := in.postQuantum(s, ns); value != "" {
		proxy["env"] = append(items(proxy, "env"), object{"name": mesh.PostQuantumVariable, "value": value})
	}
	if len(settings.MetricsReaders) > 0 {
		port := func(name string, number uint16) object {
			return object{"name": name, "containerPort": int64(number), "protocol": "TCP"}
		}
		proxy["ports"] = []any{
			port(mesh.TotalsPortName, settings.ProbePort()), port(mesh.MetricsPortName, settings.MetricsPort()),
		}
	}
	in.warnOfLostGuarantee(child(proxy, "resources"))
	in.replace("initContainers", mesh.Container, proxy)
	in.replace("volumes", mesh.Volume, object{"name": mesh.Volume, "csi": object{
		"driver": driver, "readOnly": true, "volumeAttributes": object{mesh.VolumeAttribute: "true"},
	}})
	for _, name := range s.PullSecrets {
		if !slices.Contains(in.Spec.ImagePullSecrets, named{name}) {
			in.spec["imagePullSecrets"] = append(items(in.spec, "imagePullSecrets"), object{"name": name})
		}
	}
}

// replace removes the elements of that name from a list of the spec, and puts first before the rest unless it is nil.
func (in *injection) replace(key, name string, first object) {
	list := slices.DeleteFunc(items(in.spec, key), func(v any) bool {
		element, _ := v.(object)
		return element["name"] == name
	})
	if first != nil {
		list = slices.Insert(list, 0, any(first))
	}
	if in.spec[key] = list; len(list) == 0 {
		delete(in.spec, key)
	}
}

// maxNotes bounds the faults, and the warnings, of one pod.
const maxNotes = 10

func (in *injection) refuse(format string, args ...any) {
	if len(in.faults) < maxNotes {
		in.faults = append(in.faults, fmt.Sprintf(format, args...))
	}
}

func (in *injection) warn(format string, args ...any) {
	if len(in.warnings) < maxNotes {
		in.warnings = append(in.warnings, fmt.Sprintf(format, args...))
	}
}

// child returns nil if the field is missing or is no object.
func child(o object, key string) object {
	v, _ := o[key].(object)
	return v
}

// items returns nil if the field is missing or is no list.
func items(o object, key string) []any {
	v, _ := o[key].([]any)
	return v
}

func encode(o object) []byte {
	data, _ := json.Marshal(o) // it holds only what JSON can express
	return data
}
