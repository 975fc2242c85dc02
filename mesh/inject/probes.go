package inject

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base32"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"k8s.io/apimachinery/pkg/util/intstr"
	kubejson "k8s.io/apimachinery/pkg/util/json"

	"countersign.io/countersign/mesh"
)

// restartSeconds is added to the kubelet's timeout of each probe that can restart a program. The proxy keeps to the
// program's own timeout, so only a proxy that hangs or is being restarted makes the kubelet wait that long.
const restartSeconds = 30

// handler is a probe or a lifecycle hook of a container.
type handler struct {
	container *container
	name      string // the field, such as livenessProbe or preStop
	hook      bool
	fields    object
}

// kubeletTimeout returns how long the kubelet waits for the proxy to carry out p.
func (h handler) kubeletTimeout(p mesh.Probe) int64 {
	if h.hook || h.name == "readinessProbe" {
		return int64(p.Timeout)
	}
	return min(int64(p.Timeout)+restartSeconds, 1<<31-1)
}

func (h handler) String() string { return "container " + h.container.Name + ": " + h.name }

func (in *injection) handlers() (out []handler) {
	for i := range in.programs {
		c := &in.programs[i]
		for _, name := range []string{"startupProbe", "readinessProbe", "livenessProbe"} {
			if fields := child(c.fields, name); fields != nil {
				out = append(out, handler{c, name, false, fields})
			}
		}
		for _, name := range []string{"postStart", "preStop"} {
			if fields := child(child(c.fields, "lifecycle"), name); fields != nil {
				out = append(out, handler{c, name, true, fields})
			}
		}
	}
	return out
}

// action holds the fields of httpGet, tcpSocket and grpc.
type action struct {
	Host    string             `json:"host"`
	Port    intstr.IntOrString `json:"port"`
	Scheme  string             `json:"scheme"`
	Path    string             `json:"path"`
	Service string             `json:"service"`
	Headers []struct {
		Name  string `json:"name"`
		Value string `json:"value"`
	} `json:"httpHeaders"`
}

// unknownField returns a field of an action that the proxy would not honour. Some are harmless at their default.
func unknownField(fields object) (unknown string) {
	for name, value := range fields {
		known := slices.Contains([]string{"host", "port", "scheme", "path", "service", "httpHeaders"}, name) ||
			name == "protocol" && value == "HTTP1" || name == "mode" && value == "Plaintext"
		if !known && value != nil {
			unknown = max(unknown, name)
		}
	}
	return unknown
}

// rewriteHandlers points the kubelet at the proxy, and lists in the settings what the proxy is to do for it. hooks
// holds the paths that hooks had in an earlier injection.
func (in *injection) rewriteHandlers(settings *mesh.Pod, hooks map[string]string, hookKey []byte) {
	for _, h := range in.handlers() {
		var keys []string
		for _, key := range []string{"httpGet", "tcpSocket", "grpc", "exec", "sleep"} {
			if h.fields[key] != nil {
				keys = append(keys, key)
			}
		}
		if len(keys) != 1 || keys[0] == "exec" || keys[0] == "sleep" || h.hook && keys[0] != "httpGet" {
			continue // it needs no network, or the API server refuses it
		}
		p, ok := in.readAction(h, keys[0], settings)
		if !ok {
			continue
		}
		p.At = "/probe/" + h.container.Name + "/" + strings.TrimSuffix(h.name, "Probe")
		if h.hook {
			// Anybody can reach the probe port, and a hook may well stop the program.
			secret, ok := strings.CutPrefix(hooks[h.String()], p.At+"/")
			if len(hookKey) > 0 {
				secret = base32.StdEncoding.EncodeToString(derive(hookKey, p.At)[:20])
			} else if !ok || !secretForm.MatchString(secret) {
				secret, in.random = rand.Text(), true
			}
			p.At += "/" + secret
		} else {
			seconds, _ := h.fields["timeoutSeconds"].(int64)
			p.Timeout = int32(min(max(seconds, 1), 1<<31-1))
			if longer := h.kubeletTimeout(p); longer != int64(p.Timeout) {
				h.fields["timeoutSeconds"] = longer
			}
		}
		settings.Probes = append(settings.Probes, p)
		delete(h.fields, keys[0])
		h.fields["httpGet"] = proxyGet(p.At, settings)
	}
}

var secretForm = regexp.MustCompile(`^[A-Z2-7]{26,}$`)

func derive(key []byte, name string) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(name))
	return mac.Sum(nil)
}

// readAction returns false for an action that stays as it is.
func (in *injection) readAction(h handler, key string, settings *mesh.Pod) (p mesh.Probe, ok bool) {
	var a action
	if err := kubejson.Unmarshal(encode(child(h.fields, key)), &a); err != nil {
		in.refuse("%.100s: %s: %.300s", h, key, explainType(err))
		return p, false
	}
	if a.Host != "" {
		return p, false
	}
	port := h.container.resolve(a.Port)
	if port < 1 || port > 65535 {
		in.warn("%.100s was not rewritten to go through the proxy, because the container has no port %.20q",
			h, a.Port.String())
		return p, false
	}
	if port == int(settings.ProbePort()) && strings.HasPrefix(a.Path, "/probe/") {
		in.refuse("%.100s was rewritten by an earlier injection, and points at a mesh proxy that the pod no longer "+
			"has. Restore the container's original probe or hook", h)
		return p, false
	}
	in.checkPort(settings, port, h.String())
	if slices.Contains(settings.SkipInbound, uint16(port)) {
		return p, false
	}
	if name := unknownField(child(h.fields, key)); name != "" {
		in.warn("%.100s was not rewritten to go through the proxy, which does not support the field %.40q. In a "+
			"strict namespace it will fail unless %s lists port %d", h, name, mesh.AnnotationPermissive, port)
		return p, false
	}
	p.Port = uint16(port)
	switch key {
	case "tcpSocket":
		p.Kind = "tcp"
	case "grpc":
		p.Kind, p.Path = "grpc", a.Service
	default:
		if !slices.Contains([]string{"", "HTTP", "HTTPS"}, a.Scheme) {
			in.refuse("%.100s: scheme %.20q must be HTTP or HTTPS", h, a.Scheme)
		}
		p.Kind, p.Path = "http", "/"+strings.TrimPrefix(a.Path, "/")
		if a.Scheme == "HTTPS" {
			p.Kind = "https"
		}
		for _, header := range a.Headers {
			p.Headers = append(p.Headers, []string{header.Name, header.Value})
		}
	}
	return p, true
}

// resolve finds a port's number as the kubelet does. It returns 0 if there is none.
func (c *container) resolve(port intstr.IntOrString) int {
	if port.Type == intstr.Int {
		return int(port.IntVal)
	}
	for _, p := range c.Ports {
		if p.Name == port.StrVal {
			return p.Port
		}
	}
	n, _ := strconv.Atoi(port.StrVal)
	return n
}

func proxyGet(path string, settings *mesh.Pod) object {
	return object{"path": path, "port": int64(settings.ProbePort()), "scheme": "HTTP"}
}

// restoreHandlers undoes rewriteHandlers by the settings of the proxy that the pod came with. Whoever forges those
// gains only probes that they could have written directly. It returns the paths of the hooks.
func (in *injection) restoreHandlers() map[string]string {
	i := slices.IndexFunc(in.earlier.Args, func(arg string) bool { return strings.HasPrefix(arg, mesh.PodFlag) })
	if i < 0 || len(in.earlier.Args[i]) > len(mesh.PodFlag)+maxSettingsBytes {
		return nil
	}
	earlier, err := mesh.DecodePod(strings.TrimPrefix(in.earlier.Args[i], mesh.PodFlag))
	if err != nil {
		return nil
	}
	probes, hooks, restored := map[string]mesh.Probe{}, map[string]string{}, 0
	for _, p := range earlier.Probes {
		probes[p.At] = p
	}
	for _, h := range in.handlers() {
		get := child(h.fields, "httpGet")
		path, _ := get["path"].(string)
		p, ok := probes[path]
		if !ok || get["port"] != int64(earlier.ProbePort()) {
			continue
		}
		key, fields := original(p)
		// Containers that were copied share an entry. Many of them could multiply a large one.
		if restored += len(encode(fields)); restored > 4*maxSettingsBytes {
			break
		}
		delete(h.fields, "httpGet")
		h.fields[key], hooks[h.String()] = fields, path
		if h.fields["timeoutSeconds"] == h.kubeletTimeout(p) { // any other value is a later edit
			h.fields["timeoutSeconds"] = int64(p.Timeout)
		}
	}
	return hooks
}

// original returns the action that p was made from.
func original(p mesh.Probe) (key string, fields object) {
	fields = object{"port": int64(p.Port)}
	switch p.Kind {
	case "tcp":
		return "tcpSocket", fields
	case "grpc":
		fields["service"] = p.Path
		return "grpc", fields
	}
	fields["scheme"], fields["path"] = strings.ToUpper(p.Kind), p.Path
	for _, pair := range p.Headers {
		if len(pair) == 2 {
			fields["httpHeaders"] = append(items(fields, "httpHeaders"), object{"name": pair[0], "value": pair[1]})
		}
	}
	return "httpGet", fields
}
