package files

import (
	"cmp"
	"encoding/csv"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"countersign.io/countersign/internal/parse/hclfile"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/workloadapi/files"
)

// helperJWKS is the format of spiffe-helper's JWT bundle: each trust domain's JWKS in base64, by its name.
const helperJWKS = "helper_jwks"

// parseHelper translates spiffe-helper's configuration. Its certificates, its JWT bundle and each of its tokens are
// written independently, so each becomes a folder.
func parseHelper(data []byte) (*Config, error) {
	top, err := hclfile.Parse(data)
	if err != nil {
		return nil, fmt.Errorf("cannot parse the file as a spiffe-helper configuration (a YAML file's name must end "+
			"in .yaml): %w", err)
	}
	f := &faults{}
	s := settings{top, f}
	c := &Config{Once: !s.flag("daemon_mode", true), LogLevel: s.logLevel(), helper: &helperHealth{}}
	c.Endpoint = cmp.Or(s.text("agent_address"), os.Getenv("SPIFFE_ENDPOINT_SOCKET"))
	if c.Endpoint != "" && !strings.HasPrefix(c.Endpoint, "tcp://") {
		path, _ := filepath.Abs(strings.TrimPrefix(c.Endpoint, "unix:"))
		c.Endpoint = "unix://" + path
	}
	// An empty cert_dir must stay empty: joining "." with an absolute file name would make that name relative.
	dir, hint := s.text("cert_dir"), s.text("hint")
	add := func(hooks []Hook, program *child, list ...file) {
		for _, o := range list {
			if !files.IsName(filepath.Base(o.Name)) { // it may have a folder in it
				f.add("%q cannot be the name of a file", o.Name)
			}
		}
		if len(list) > 0 {
			c.Folders = append(c.Folders, folder{
				Path: dir, Hint: hint, Layout: "plain", Files: list, Reload: hooks, child: program,
			})
		}
	}
	hooks, program := s.reloads(c.Once)
	add(hooks, program, s.certificateFiles()...)
	bundleMode, bundleModeSet := s.mode("jwt_bundle_file_mode", 0o600)
	tokenMode, tokenModeSet := s.mode("jwt_svid_file_mode", 0o600)
	if name := s.text("jwt_bundle_file_name"); name != "" {
		add(nil, nil, file{Name: name, Format: helperJWKS, mode: bundleMode, modeSet: bundleModeSet})
	}
	for _, j := range s.blocks("jwt_svids") {
		audience, name := j.text("jwt_audience"), j.text("jwt_svid_file_name")
		if audience == "" || name == "" {
			f.add("each of jwt_svids needs jwt_audience and jwt_svid_file_name")
		}
		all := append([]string{audience}, j.texts("jwt_extra_audiences")...)
		add(nil, nil, file{
			Name: cmp.Or(name, "jwt"), Format: "jwt", Audience: all, mode: tokenMode, modeSet: tokenModeSet,
		})
		j.refuseRest()
	}
	for _, h := range s.blocks("health_checks") { // spiffe-helper ignores unknown keys in this block
		port := cmp.Or(h.number("bind_port", 65535), 8081)
		if h.flag("listener_enabled", false) {
			c.Health = fmt.Sprintf(":%d", port)
		}
		c.helper.live = cmp.Or(h.text("liveness_path"), "/live")
		c.helper.ready = cmp.Or(h.text("readiness_path"), "/ready")
	}
	s.refuseRest()
	if len(c.Folders) == 0 {
		f.add("no output file is configured. Set jwt_svids, jwt_bundle_file_name, or all of svid_file_name, " +
			"svid_key_file_name and svid_bundle_file_name")
	}
	return c, errors.Join(f.errs...)
}

// logLevel translates the levels of logrus, which has more than slog.
func (s settings) logLevel() string {
	switch level := strings.ToLower(s.text("log_level")); level {
	case "", "debug", "info", "warn", "error":
		return level
	case "trace":
		return "debug"
	case "warning":
		return "warn"
	case "fatal", "panic":
		return "error"
	}
	s.add("log_level must be trace, debug, info, warn, error, fatal or panic")
	return ""
}

func (s settings) certificateFiles() []file {
	cert := file{Name: s.text("svid_file_name"), Format: "pem", Holds: []string{"chain"}}
	cert.mode, cert.modeSet = s.mode("cert_file_mode", 0o644)
	cert.omitExpired = s.flag("omit_expired", false)
	key := file{Name: s.text("svid_key_file_name"), Format: "pem", Holds: []string{"key"}}
	key.mode, key.modeSet = s.mode("key_file_mode", 0o600)
	bundle := cert
	bundle.Name, bundle.Holds = s.text("svid_bundle_file_name"), []string{"bundle"}
	if s.flag("add_intermediates_to_bundle", false) {
		cert.Holds, bundle.Holds = []string{"leaf"}, []string{"bundle", "intermediates"}
	}
	if s.flag("include_federated_domains", false) {
		bundle.Holds = append(bundle.Holds, "federated")
	}
	switch {
	case cert.Name == "" && key.Name == "" && bundle.Name == "":
	case cert.Name == "" || key.Name == "" || bundle.Name == "":
		s.add("give all or none of svid_file_name, svid_key_file_name and svid_bundle_file_name")
	case cert.Name == key.Name || key.Name == bundle.Name || cert.Name == bundle.Name:
		s.add("svid_file_name, svid_key_file_name and svid_bundle_file_name must differ")
	default:
		return []file{cert, key, bundle}
	}
	return nil
}

func (s settings) reloads(once bool) (hooks []Hook, program *child) {
	signal, pidFile := s.text("renew_signal"), s.text("pid_file_name")
	name, args := s.text("cmd"), s.text("cmd_args")
	if signal != "" && signalNumber(signal) == 0 && !once {
		s.add("renew_signal %q must be a signal name such as SIGHUP", signal)
	}
	if pidFile != "" {
		if signal == "" || once {
			s.add("pid_file_name needs renew_signal, and cannot be used with daemon_mode = false")
		}
		hooks = []Hook{{Signal: signal, PIDFile: pidFile}}
	}
	if name == "" || once {
		return hooks, nil
	}
	program = &child{name: name, signal: signalNumber(signal), changed: retry.NewSignal()}
	if args != "" { // spiffe-helper documents CSV's quoting, with spaces for commas
		r := csv.NewReader(strings.NewReader(args))
		r.Comma = ' '
		var err error
		if program.args, err = r.Read(); err != nil {
			s.add("cmd_args: %v", err)
		}
	}
	return hooks, program
}

// settings reads a block of HCL. Each getter removes its key, so that unknown keys remain.
type settings struct {
	block hclfile.Block
	*faults
}

func take[T any](s settings, key, want string) (value T, found bool) {
	v, found := s.block[key]
	delete(s.block, key)
	value, ok := v.(T)
	if found && !ok {
		s.add("%s must be %s", key, want)
	}
	return value, ok
}

func (s settings) text(key string) string {
	v, _ := take[string](s, key, "a string in double quotes")
	return v
}

func (s settings) flag(key string, otherwise bool) bool {
	switch strings.ToLower(s.scalar(key)) {
	case "":
		return otherwise
	case "true", "1":
		return true
	case "false", "0":
	default:
		s.add("%s must be true or false", key)
	}
	return false
}

// scalar returns a value with or without quotes, as HCL takes both for numbers and truth values.
func (s settings) scalar(key string) string {
	if word, ok := s.block[key].(hclfile.Word); ok {
		s.block[key] = string(word)
	}
	v, _ := take[string](s, key, "a single value")
	return v
}

func (s settings) number(key string, most int64) int64 {
	n, err := strconv.ParseInt(cmp.Or(s.scalar(key), "0"), 0, 64)
	if err != nil || n < 0 || n > most {
		s.add("%s must be a number from 0 to %d (%#o in octal, which needs the leading 0)", key, most, most)
	}
	return n
}

func (s settings) mode(key string, otherwise fs.FileMode) (_ fs.FileMode, set bool) {
	mode := fs.FileMode(s.number(key, 0o777))
	return cmp.Or(mode, otherwise), mode != 0
}

func (s settings) texts(key string) (out []string) {
	list, _ := take[[]any](s, key, "a list")
	for _, v := range list {
		text, ok := v.(string)
		if !ok {
			s.add("%s must be a list of strings in double quotes", key)
		}
		out = append(out, text)
	}
	return out
}

func (s settings) blocks(key string) (out []settings) {
	list, _ := take[[]any](s, key, "a block in braces, or a list of them")
	for _, v := range list {
		if block, ok := v.(hclfile.Block); ok {
			out = append(out, settings{block, s.faults})
		} else {
			s.add("%s must contain only blocks in braces", key)
		}
	}
	return out
}

func (s settings) refuseRest() {
	for _, key := range slices.Sorted(maps.Keys(s.block)) {
		s.add("%q is not a known spiffe-helper setting", key)
	}
}

// helperHealth answers health checks as spiffe-helper does.
type helperHealth struct{ live, ready string }

func (h *helperHealth) answer(w http.ResponseWriter, req *http.Request, keepers []*keeper) {
	if req.URL.Path != h.live && req.URL.Path != h.ready {
		http.NotFound(w, req)
		return
	}
	code, tokens := http.StatusOK, map[string]string{}
	states := map[string]any{"jwt_write_status": tokens}
	for _, k := range keepers {
		state := k.helperState()
		if state == "failed" || state == "unwritten" && req.URL.Path == h.ready {
			code = http.StatusServiceUnavailable
		}
		if f := k.Files[0]; f.Format != "pem" {
			tokens[filepath.Join(k.Path, f.Name)] = state
		} else {
			states["x509_write_status"] = state
		}
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	_ = json.NewEncoder(w).Encode(map[string]any{ // it fails only if the client has left
		"status": http.StatusText(code), "health": map[string]any{"file_write_statuses": states},
	})
}

func (k *keeper) helperState() string {
	onDisk := k.isOnDisk()

	k.mu.Lock()
	defer k.mu.Unlock()
	switch {
	case errors.Is(k.writeErr, errWriting):
		return "failed"
	case !onDisk:
		return "unwritten"
	}
	return "written"
}
