package webhook

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"time"

	"golang.org/x/time/rate"
	admissionv1 "k8s.io/api/admission/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/mesh/inject"
)

// Path is where the API server posts its reviews.
const Path = "/inject"

// TokenPath is the same for pods that need a token and no proxy.
const TokenPath = "/token"

// ReadyPath answers the kubelet's probe. A TCP probe would not do, because the kernel accepts connections for a frozen
// process.
const ReadyPath = "/ready"

const (
	maxBody   = 2 << 20 // etcd stores no object beyond 1.5 MiB
	smallBody = 64 << 10
	// largeBodies is how many bodies beyond smallBody may be in memory.
	largeBodies = 8
	// largeBodyTime is how long such a body may take to arrive once it has a slot, so that a stalled one frees it.
	largeBodyTime = 2 * time.Second
)

// reviewer answers AdmissionReviews. It shares a process with the CA and anybody may call it, so it bounds the memory
// and the processors that callers can take.
type reviewer struct {
	settings inject.Settings
	tokens   inject.TokenSettings
	large    *fairSlots // a slot for each body beyond smallBody that is in memory
	working  *fairSlots // a slot for each review that is being decoded or answered
	log      *slog.Logger
	logLimit rate.Sometimes
}

func newReviewer(s inject.Settings, tokens inject.TokenSettings, log *slog.Logger) *reviewer {
	return &reviewer{
		settings: s, tokens: tokens, large: newFairSlots(largeBodies), working: newFairSlots(1),
		log: log, logLimit: rate.Sometimes{Interval: time.Minute},
	}
}

func (v *reviewer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == ReadyPath && r.Method == http.MethodGet {
		return
	}
	if r.URL.Path != Path && r.URL.Path != TokenPath || r.Method != http.MethodPost {
		http.Error(w, "expected POST "+Path, http.StatusNotFound)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), requestTimeout)
	defer cancel()
	take := func(slots *fairSlots) (release func()) {
		if release = slots.take(ctx, sourceOf(r.RemoteAddr)); release == nil {
			http.Error(w, "the webhook is busy: try again", http.StatusServiceUnavailable)
		}
		return release
	}
	large := r.ContentLength < 0 || r.ContentLength > smallBody
	if large {
		release := take(v.large)
		if release == nil {
			return
		}
		defer release()
		// It fails only for a connection that is closed.
		_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(largeBodyTime))
	}
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxBody))
	if err != nil {
		http.Error(w, "the AdmissionReview is truncated, or larger than 2 MiB", http.StatusRequestEntityTooLarge)
		return
	}
	release := take(v.working)
	if release == nil {
		return
	}
	answer := func() []byte {
		defer release()
		return v.answer(r.URL.Path, body)
	}()
	if answer == nil {
		http.Error(w, "expected an AdmissionReview of admission.k8s.io/v1 with a request", http.StatusBadRequest)
		return
	}
	if large { // a caller that does not read its answer must not keep the slot either
		_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(largeBodyTime))
	}
	w.Header().Set("Content-Type", "application/json")
	_, _ = w.Write(answer) // the API server reports what it does not get
}

// answer returns nil if body is no review.
func (v *reviewer) answer(path string, body []byte) []byte {
	var review admissionv1.AdmissionReview
	if json.Unmarshal(body, &review) != nil || review.Request == nil || review.APIVersion != "admission.k8s.io/v1" {
		return nil
	}
	answer, _ := json.Marshal(admissionv1.AdmissionReview{
		TypeMeta: review.TypeMeta, Response: v.admit(path, review.Request),
	})
	return answer
}

func (v *reviewer) admit(path string, req *admissionv1.AdmissionRequest) *admissionv1.AdmissionResponse {
	resp := &admissionv1.AdmissionResponse{UID: req.UID, Allowed: true}
	if req.Operation != admissionv1.Create || req.Resource.Group != "" || req.Resource.Resource != "pods" ||
		req.SubResource != "" {
		return resp
	}
	result, err := v.edit(path, req)
	if err == nil && result.Spec != nil {
		resp.PatchType = new(admissionv1.PatchTypeJSONPatch)
		resp.Patch, err = json.Marshal([]any{map[string]any{"op": "replace", "path": "/spec", "value": result.Spec}})
	}
	if err != nil {
		return &admissionv1.AdmissionResponse{UID: req.UID, Result: &metav1.Status{
			Code: http.StatusBadRequest, Reason: metav1.StatusReasonBadRequest, Message: err.Error(),
		}}
	}
	for _, text := range result.Warnings {
		resp.Warnings = append(resp.Warnings, "countersign: "+text)
	}
	if result.ReplacedImage != "" {
		resp.Warnings = append(resp.Warnings, v.warnOfImage(req.Namespace, result.ReplacedImage))
	}
	return resp
}

// warnOfImage returns the warning for a pod whose proxy had another image, usually because a webhook moved it to a
// mirror. That image cannot stay, because the pod's author could have chosen it too.
//
// Controllers create most pods and show their warnings to nobody, so the warning is also logged. The log omits the
// image, because anybody may call the webhook and could otherwise suggest an image to an admin.
func (v *reviewer) warnOfImage(namespace, replaced string) string {
	v.logLimit.Do(func() {
		v.log.Warn("the mesh's webhook undid a change of the proxy's image; to use a mirror, set the chart value "+
			"agent.image or image.registry", "namespace", fmt.Sprintf("%.63s", namespace))
	})
	return fmt.Sprintf("countersign: the proxy's image was reset from %.200q to %q. To change it, set the chart "+
		"value agent.image or image.registry", replaced, v.settings.Image)
}

func (v *reviewer) edit(path string, req *admissionv1.AdmissionRequest) (inject.Result, error) {
	if path == TokenPath {
		result, _ := inject.Token(req.Object.Raw, v.tokens) // a pod that it cannot read is the API server's to refuse
		return result, nil
	}
	settings := v.settings
	settings.Namespace = req.Namespace
	return inject.Pod(req.Object.Raw, settings)
}
