package csi

import (
	"fmt"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
)

// The keys that the kubelet adds to a volume's context, besides the pod's own attributes.
const (
	kubeletKeys      = "csi.storage.k8s.io/"
	ephemeralKey     = kubeletKeys + "ephemeral"
	podNameKey       = kubeletKeys + "pod.name"
	podNamespaceKey  = kubeletKeys + "pod.namespace"
	podUIDKey        = kubeletKeys + "pod.uid"
	podAccountKey    = kubeletKeys + "serviceAccount.name"
	tokensKey        = kubeletKeys + "serviceAccount.tokens"
	maxContextValues = 64
)

// The attributes of a volume.
const (
	filesAttribute  = "files"
	jwtAttribute    = "jwtAudiences"
	waitAttribute   = "wait"
	certAttribute   = "certFile"
	keyAttribute    = "keyFile"
	bundleAttribute = "bundleFile"
	ownerAttribute  = "owner"
	layoutAttribute = "layout"
	maxJWTs         = 8
)

// The syntax of names. Lengths are checked separately, because counted repetition in an expression costs each agent
// memory.
var (
	isVolumeIDForm = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]*$`)
	isUIDForm      = regexp.MustCompile(`^[0-9a-f]+-[0-9a-f]+-[0-9a-f]+-[0-9a-f]+-[0-9a-f]+$`)
	isNameForm     = regexp.MustCompile(`^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$`)
	isAudienceForm = regexp.MustCompile(`^[!-+\--~]+$`) // printable ASCII without space and comma
)

func isVolumeID(s string) bool { return len(s) <= 128 && isVolumeIDForm.MatchString(s) }
func isName(s string) bool     { return len(s) <= 253 && isNameForm.MatchString(s) }
func isJWTName(s string) bool  { return len(s) <= 63 && isVolumeIDForm.MatchString(s) }
func isAudience(s string) bool { return len(s) <= 512 && isAudienceForm.MatchString(s) }

// isUID is RFC 9562's form, as API servers write it.
func isUID(s string) bool {
	return len(s) == 36 && s[8] == '-' && s[13] == '-' && s[18] == '-' && s[23] == '-' && isUIDForm.MatchString(s)
}

// pod is the owner of a volume, according to the kubelet.
type pod struct {
	UID            string `json:"uid"`
	Name           string `json:"name"`
	Namespace      string `json:"namespace"`
	ServiceAccount string `json:"service_account"`
}

func (p pod) validate() error {
	for _, f := range []struct {
		key, value string
		form       func(string) bool
	}{
		{podUIDKey, p.UID, isUID}, {podNameKey, p.Name, isName}, {podNamespaceKey, p.Namespace, mesh.IsLabel},
		{podAccountKey, p.ServiceAccount, isName},
	} {
		if f.value == "" {
			return fmt.Errorf("%w: the volume context has no %s. The CSIDriver object must have podInfoOnMount: true",
				identity.ErrInvalid, f.key)
		}
		if !f.form(f.value) {
			return fmt.Errorf("%w: the volume context's %s %s is not well formed",
				identity.ErrInvalid, f.key, quote(f.value))
		}
	}
	return nil
}

// quote shortens and quotes an untrusted value.
func quote(s string) string {
	if len(s) > 80 {
		s = s[:80] + "..."
	}
	return strconv.QuoteToASCII(s)
}

// jwtFile is a file with a JWT-SVID.
type jwtFile struct {
	Name     string `json:"name"` // the file is jwt-NAME
	Audience string `json:"audience"`
}

// wanted is a volume as a pod asks for it.
type wanted struct {
	ID     string    `json:"id"`
	Pod    pod       `json:"pod"`
	Volume string    `json:"volume"` // its name in the pod
	Files  bool      `json:"files"`
	JWTs   []jwtFile `json:"jwts"`
	Wait   bool      `json:"wait"`
	Group  *int      `json:"group"`          // of the files: the pod's fsGroup
	Mesh   bool      `json:"mesh,omitempty"` // it also has mesh.CaptureSocket

	Secrets   []secretFile   `json:"secrets,omitempty"`
	Templates []templateFile `json:"templates,omitempty"` // sorted by file

	Names fileNames `json:"names,omitzero"`
	Owner *int      `json:"owner,omitempty"` // of the files

	Layout string `json:"layout,omitempty"` // files.SPIFFELayout, which implies Files, or empty

	spire bool // the pod names SPIRE's driver
}

func (w *wanted) place() place { return place{podUID: w.Pod.UID, volume: w.Volume} }

// same reports whether two are one and the same volume.
func (w *wanted) same(o *wanted) bool {
	id := func(n *int) int {
		if n == nil {
			return -1
		}
		return *n
	}
	return w.ID == o.ID && w.Pod == o.Pod && w.Volume == o.Volume && w.Files == o.Files && w.Wait == o.Wait &&
		w.Mesh == o.Mesh && id(w.Group) == id(o.Group) && id(w.Owner) == id(o.Owner) && w.Names == o.Names &&
		w.Layout == o.Layout &&
		slices.Equal(w.JWTs, o.JWTs) && slices.Equal(w.Secrets, o.Secrets) && slices.Equal(w.Templates, o.Templates)
}

// validate applies the checks for a request to a volume that was read from a record.
func (w *wanted) validate() error {
	if err := checkVolumeID(w.ID); err != nil {
		return err
	}
	if err := w.Pod.validate(); err != nil {
		return err
	}
	if !mesh.IsLabel(w.Volume) {
		return fmt.Errorf("%w: the volume's name %s is not well formed", identity.ErrInvalid, quote(w.Volume))
	}
	if len(w.JWTs) > maxJWTs || len(w.JWTs) > 0 && !w.Files {
		return fmt.Errorf("%w: cannot write the volume's JWT-SVID files (%d requested). Set the attribute files: "+
			"\"true\", and request at most %d",
			identity.ErrInvalid, len(w.JWTs), maxJWTs)
	}
	for _, j := range w.JWTs {
		if !isJWTName(j.Name) || !isAudience(j.Audience) {
			return fmt.Errorf("%w: the volume's request for a JWT-SVID file is not well formed (name %s, audience "+
				"%s). Use up to 63 letters, digits, \".\", \"_\" or \"-\" for the name, starting with a letter or "+
				"digit. Use up to 512 ASCII characters for the audience, without spaces or commas",
				identity.ErrInvalid, quote(j.Name), quote(j.Audience))
		}
	}
	return w.checkFiles()
}

// checkFiles checks the names, the owner and the secrets of a request or a record.
func (w *wanted) checkFiles() error {
	items, err := w.items()
	if err != nil {
		return err
	}
	if w.Owner != nil && (*w.Owner < 0 || *w.Owner > maxID) {
		return badOwner(strconv.Itoa(*w.Owner))
	}
	if w.Owner != nil && !w.Files && len(items) == 0 {
		return fmt.Errorf("%w: volume attribute %s applies only to files, and the volume has none. Add %s: \"true\", "+
			"a secret or a template", identity.ErrInvalid, ownerAttribute, filesAttribute)
	}
	return w.checkNames()
}

func badOwner(value string) error {
	return fmt.Errorf("%w: volume attribute %s is %s, but must be a numeric user ID, such as the pod's runAsUser",
		identity.ErrInvalid, ownerAttribute, quote(value))
}

func checkVolumeID(id string) error {
	if id == "" {
		return fmt.Errorf("%w: the volume ID is missing", identity.ErrInvalid)
	}
	if !isVolumeID(id) {
		return fmt.Errorf("%w: the volume ID %s must consist of 1 to 128 letters, digits, '.', '_' and '-'",
			identity.ErrInvalid, quote(id))
	}
	return nil
}

// parsePublish reads a request and refuses missing, unknown or contradictory values. The caller must wipe the token.
func (d *Driver) parsePublish(req *csispec.NodePublishVolumeRequest) (*wanted, []byte, error) {
	w := &wanted{ID: req.GetVolumeId(), Wait: true}
	if err := checkVolumeID(w.ID); err != nil {
		return nil, nil, err
	}
	at, err := d.parseTarget(req.GetTargetPath())
	if err != nil {
		return nil, nil, err
	}
	if w.Group, err = checkCapability(req); err != nil {
		return nil, nil, err
	}
	values := req.GetVolumeContext()
	if len(values) > maxContextValues {
		return nil, nil, fmt.Errorf("%w: the volume context has too many values (%d, the limit is %d)",
			identity.ErrInvalid, len(values), maxContextValues)
	}
	if values[ephemeralKey] != "true" {
		return nil, nil, fmt.Errorf("%w: only inline volumes (spec.volumes[].csi) are supported. The volume "+
			"context's %s is %s, expected \"true\"", identity.ErrInvalid, ephemeralKey, quote(values[ephemeralKey]))
	}
	w.Pod = pod{
		UID: values[podUIDKey], Name: values[podNameKey], Namespace: values[podNamespaceKey],
		ServiceAccount: values[podAccountKey],
	}
	if err := w.Pod.validate(); err != nil {
		return nil, nil, err
	}
	if at.podUID != w.Pod.UID {
		return nil, nil, fmt.Errorf("%w: cannot mount the volume, because the request names two pods (the target "+
			"path belongs to pod %s, but %s is %s). This is probably a bug in the kubelet",
			identity.ErrInvalid, at.podUID, podUIDKey, w.Pod.UID)
	}
	w.Volume = at.volume
	if err := w.parseAttributes(values); err != nil {
		return nil, nil, err
	}
	token, err := d.tokenOf(w.Pod, values, req.GetSecrets())
	return w, token, err
}

// parseTarget takes the one form that the kubelet's target paths have.
func (d *Driver) parseTarget(path string) (place, error) {
	if path == "" {
		return place{}, fmt.Errorf("%w: the target path is missing", identity.ErrInvalid)
	}
	bad := fmt.Errorf("%w: the target path %s is not %s/pods/UID/volumes/kubernetes.io~csi/NAME/mount. Check that "+
		"csi.kubelet_dir matches the kubelet's --root-dir", identity.ErrInvalid, quote(path), d.cfg.KubeletDir)
	rest, ok := strings.CutPrefix(path, filepath.Join(d.cfg.KubeletDir, "pods")+"/")
	if !ok {
		return place{}, bad
	}
	p := strings.Split(rest, "/")
	if len(p) != 5 || p[1] != "volumes" || p[2] != "kubernetes.io~csi" || p[4] != "mount" ||
		!isUID(p[0]) || !mesh.IsLabel(p[3]) {
		return place{}, bad
	}
	return place{podUID: p[0], volume: p[3]}, nil
}

// checkCapability checks how the volume is to be mounted, and returns the group that its files are to have.
func checkCapability(req *csispec.NodePublishVolumeRequest) (*int, error) {
	bad := func(format string, args ...any) (*int, error) {
		return nil, fmt.Errorf("%w: "+format, append([]any{identity.ErrInvalid}, args...)...)
	}
	c := req.GetVolumeCapability()
	switch {
	case c == nil:
		return bad("the volume capability is missing")
	case c.GetMount() == nil:
		return bad("the volume's access type must be mount")
	case c.GetMount().GetFsType() != "":
		return bad("fsType %s is not supported. Remove fsType from the volume", quote(c.GetMount().GetFsType()))
	case len(c.GetMount().GetMountFlags()) > 0:
		return bad("mount flags are not supported. Remove them from the volume")
	case req.GetStagingTargetPath() != "" || len(req.GetPublishContext()) > 0:
		return bad("the request has the staging path or publish context of a persistent volume, but only inline " +
			"volumes are supported")
	}
	switch c.GetAccessMode().GetMode() {
	case csispec.VolumeCapability_AccessMode_SINGLE_NODE_WRITER,
		csispec.VolumeCapability_AccessMode_SINGLE_NODE_READER_ONLY,
		csispec.VolumeCapability_AccessMode_SINGLE_NODE_SINGLE_WRITER,
		csispec.VolumeCapability_AccessMode_SINGLE_NODE_MULTI_WRITER:
	default:
		return bad("access mode %s is not supported. Use a single-node access mode", c.GetAccessMode().GetMode())
	}
	if !req.GetReadonly() {
		return bad("the volume must be readOnly: true (spec.volumes[].csi.readOnly)")
	}
	group := c.GetMount().GetVolumeMountGroup()
	if group == "" {
		return nil, nil
	}
	gid := parseID(group)
	if gid == nil {
		return bad("the volume mount group %s is not a valid numeric group ID", quote(group))
	}
	return gid, nil
}

// maxID is the highest ID of a user or a group.
const maxID = 1<<31 - 2

// parseID returns nil unless text is the ID of a user or a group.
func parseID(text string) *int {
	n, err := strconv.Atoi(text)
	if err != nil || strconv.Itoa(n) != text || n < 0 || n > maxID {
		return nil
	}
	return &n
}

// parseAttributes reads the pod's own attributes. It ignores unknown keys of the kubelet, because a newer kubelet may
// add some, and they grant nothing.
func (w *wanted) parseAttributes(values map[string]string) error {
	flag := func(key, value string) (bool, error) {
		if value != "true" && value != "false" {
			return false, fmt.Errorf("%w: volume attribute %s is %s, but must be \"true\" or \"false\"",
				identity.ErrInvalid, key, quote(value))
		}
		return value == "true", nil
	}
	var unknown []string
	var err error
	for _, key := range slices.Sorted(maps.Keys(values)) {
		value := values[key]
		switch key {
		case filesAttribute:
			w.Files, err = flag(key, value)
		case waitAttribute:
			w.Wait, err = flag(key, value)
		case mesh.VolumeAttribute:
			w.Mesh, err = flag(key, value)
		case secretsAttribute:
			w.Secrets, err = parseSecrets(value)
		case certAttribute:
			w.Names.Cert, err = value, checkFileName(key, value)
		case keyAttribute:
			w.Names.Key, err = value, checkFileName(key, value)
		case bundleAttribute:
			w.Names.Bundle, err = value, checkFileName(key, value)
		case ownerAttribute:
			if w.Owner = parseID(value); w.Owner == nil {
				err = badOwner(value)
			}
		case layoutAttribute:
			w.Layout, err = value, checkLayout(value)
			w.Files = values[filesAttribute] != "false"
		case jwtAttribute:
			w.JWTs, err = parseJWTs(value)
		default:
			if file, ok := strings.CutPrefix(key, templatePrefix); ok {
				w.Templates = append(w.Templates, templateFile{File: file, Text: value})
			} else if !strings.HasPrefix(key, kubeletKeys) {
				unknown = append(unknown, quote(key))
			}
		}
		if err != nil {
			return err
		}
	}
	if len(unknown) > 0 {
		known := []string{
			filesAttribute, certAttribute, keyAttribute, bundleAttribute, ownerAttribute, jwtAttribute,
			secretsAttribute, templatePrefix + "FILE", layoutAttribute,
		}
		return fmt.Errorf("%w: unknown volume attributes %s. Use %s or %s", identity.ErrInvalid,
			strings.Join(unknown, ", "), strings.Join(known, ", "), waitAttribute)
	}
	if len(w.JWTs) > 0 && !w.Files {
		return fmt.Errorf("%w: volume attribute %s needs %s: \"true\", because the tokens are delivered as files",
			identity.ErrInvalid, jwtAttribute, filesAttribute)
	}
	return w.checkFiles()
}

// parseJWTs reads a comma-separated list of audiences. NAME=AUDIENCE yields the file jwt-NAME. AUDIENCE alone, if it is
// a valid name, yields jwt-AUDIENCE.
func parseJWTs(value string) ([]jwtFile, error) {
	items := strings.Split(value, ",")
	if len(items) > maxJWTs {
		return nil, fmt.Errorf("%w: volume attribute %s has too many audiences (%d, the limit is %d)",
			identity.ErrInvalid, jwtAttribute, len(items), maxJWTs)
	}
	var out []jwtFile
	for _, item := range items {
		name, audience, ok := strings.Cut(item, "=")
		if !ok {
			audience = name
		}
		if !isJWTName(name) || !isAudience(audience) {
			return nil, fmt.Errorf("%w: volume attribute %s has the invalid item %s. Write AUDIENCE or "+
				"NAME=AUDIENCE. NAME may have up to 63 letters, digits, '.', '_' and '-', and AUDIENCE must not "+
				"contain spaces or commas",
				identity.ErrInvalid, jwtAttribute, quote(item))
		}
		if slices.ContainsFunc(out, func(j jwtFile) bool { return j.Name == name }) {
			return nil, fmt.Errorf("%w: volume attribute %s names %s twice",
				identity.ErrInvalid, jwtAttribute, quote(name))
		}
		out = append(out, jwtFile{Name: name, Audience: audience})
	}
	return out, nil
}

// tokenOf finds the pod's token for our audience in the volume context or, if the kubelet is so configured, in the
// secrets. It checks that the claims name this pod. A member verifies the signature.
func (d *Driver) tokenOf(p pod, values, secrets map[string]string) ([]byte, error) {
	for _, key := range slices.Sorted(maps.Keys(secrets)) {
		if key != tokensKey {
			return nil, fmt.Errorf("%w: the volume does not accept Kubernetes Secrets (got the key %s). Remove "+
				"nodePublishSecretRef",
				identity.ErrInvalid, quote(key))
		}
	}
	fromContext, inContext := values[tokensKey]
	fromSecrets, inSecrets := secrets[tokensKey]
	if inContext && inSecrets {
		return nil, fmt.Errorf(
			"%w: the request has service account tokens both in the volume context and in the secrets. Remove the "+
				"attribute %s from the pod's volume",
			identity.ErrInvalid, tokensKey)
	}
	if !inContext && !inSecrets {
		return nil, fmt.Errorf(
			"%w: the kubelet sent no service account token. The CSIDriver object must have tokenRequests with the "+
				"audience %q",
			identity.ErrInvalid, d.cfg.Audience)
	}
	token, err := parseTokens(fromContext+fromSecrets, d.cfg.Audience)
	if err != nil {
		return nil, err
	}
	c, err := attestor.ReadClaims(token)
	if err == nil {
		err = checkClaims(c, p, d.cfg.Audience)
	}
	if err != nil {
		clear(token)
		return nil, err
	}
	return token, nil
}

// checkClaims returns an error for the first claim that does not match the pod or the audience.
func checkClaims(c attestor.Claims, p pod, audience string) error {
	if !slices.Contains(c.Audience, audience) {
		return fmt.Errorf("%w: the service account token from the kubelet is not for the audience %q",
			identity.ErrUnauthenticated, audience)
	}
	for _, f := range []struct{ what, token, pod string }{
		{"pod UID", c.PodUID, p.UID}, {"pod", c.PodName, p.Name}, {"namespace", c.Namespace, p.Namespace},
		{"service account", c.ServiceAccount, p.ServiceAccount},
	} {
		if f.token != f.pod {
			return fmt.Errorf("%w: the service account token from the kubelet belongs to another pod. Its %s is %s, "+
				"expected %s",
				identity.ErrUnauthenticated, f.what, quote(f.token), quote(f.pod))
		}
	}
	return nil
}
