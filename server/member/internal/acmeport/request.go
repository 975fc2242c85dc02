package acmeport

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"runtime/debug"
	"strings"

	"github.com/go-jose/go-jose/v4"
	"github.com/smallstep/certificates/acme"
	acmeapi "github.com/smallstep/certificates/acme/api"
	apilog "github.com/smallstep/certificates/api/log"
	"github.com/smallstep/certificates/api/render"
	"github.com/smallstep/certificates/authority"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/calls/rpc"
)

// request is the database, the linker and the network that smallstep's handlers get for one request.
type request struct {
	acme.DB     // nil: the handlers that are served call only the methods of request
	acme.Linker // smallstep's
	*Port
	ctx    context.Context
	path   string
	body   []byte
	header http.Header
	// userAgent is empty in a forwarded request.
	userAgent string

	thumbprint string // of the key of the client that the request names

	// These are set once the request's signature is verified.
	account, client string

	keyID    string         // of the binding that a new client has shown
	replaces string         // the order's field of RFC 9773
	found    *order         // that the request is about
	proving  *authorization // whose challenge this request validates
	// shown is the status of a challenge that the client only looks at, or of a deactivated authorization.
	shown      acme.Status
	fault      bool // the member has failed, so the client is not to blame
	algorithms bool // the problem must list the algorithms
	// takeOver answers in place of smallstep's refusal.
	takeOver func(http.ResponseWriter)
}

// serve passes a request to a handler, and returns the response.
func (p *Port) serve(ctx context.Context, method, userAgent string, in *memberv1.ACMERequest,
	h http.Handler) *memberv1.ACMEResponse {
	w := &response{header: http.Header{}, status: http.StatusOK}
	ctx = rpc.WithRequest(ctx, "acme-"+rand.Text()[:16], audit.Who{Kind: "guest", Address: in.Address})
	r := &request{Linker: acme.NewLinker(in.Host, ""), Port: p, ctx: ctx, path: in.Path, body: in.Body}
	r.header, r.userAgent = w.header, userAgent
	ctx = acme.NewContext(ctx, r, r, r, nil)
	// The handler for finalize needs an authority. Nothing is signed by it.
	ctx = authority.NewContext(ctx, new(authority.Authority))
	ctx = apilog.WithErrorLogger(ctx, r.explain)
	req, err := http.NewRequestWithContext(ctx, method, "https://"+in.Host+in.Path, bytes.NewReader(in.Body))
	if err != nil || !strings.HasPrefix(in.Path, prefix) {
		req, h = new(http.Request).WithContext(ctx), p.router.NotFoundHandler()
	} else {
		req.Header.Set("Content-Type", in.ContentType)
	}
	r.run(h, w, req)
	if method == http.MethodPost && w.header.Get("Replay-Nonce") == "" {
		w.header.Set("Replay-Nonce", p.nonces.make())
	}
	out := &memberv1.ACMEResponse{Status: uint32(w.status), Body: r.amend(w.status, w.body.Bytes())}
	for name, values := range w.header {
		for _, v := range values {
			out.Headers = append(out.Headers, &memberv1.ACMEResponse_Header{Name: name, Value: v})
		}
	}
	return out
}

// run keeps a panic in the library from ending the member, which net/http does only for a request that is not
// forwarded.
func (r *request) run(h http.Handler, w *response, req *http.Request) {
	defer func() {
		if v := recover(); v != nil {
			w.body.Reset()
			render.Error(w, req, r.problemOf(fmt.Errorf("panic: %v\n%s", v, debug.Stack()), acme.ErrorMalformedType))
		}
	}()
	defer r.endValidation()
	if h.ServeHTTP(w, req); r.takeOver != nil {
		w.body.Reset()
		w.status = http.StatusOK
		w.header.Del("Content-Type")
		r.takeOver(w)
	}
}

type response struct {
	header http.Header
	status int
	body   bytes.Buffer
}

func (w *response) Header() http.Header         { return w.header }
func (w *response) WriteHeader(status int)      { w.status = status }
func (w *response) Write(b []byte) (int, error) { return w.body.Write(b) }

// amend corrects the bodies in which smallstep's types differ from the RFCs.
func (r *request) amend(status int, body []byte) []byte {
	switch {
	case r.algorithms:
		return withField(body, "algorithms", algorithmNames())
	case status >= http.StatusBadRequest:
	case r.replaces != "":
		return withField(body, "replaces", r.replaces)
	case strings.HasPrefix(r.path, prefix+"authz/"): // RFC 8555, section 7.1.4
		return bytes.Replace(body, []byte(`"wildcard":false,`), nil, 1)
	case strings.HasSuffix(r.path, "/orders"): // section 7.1.2.1
		return withField([]byte("{}"), "orders", json.RawMessage(body))
	}
	return body
}

func withField(object []byte, name string, value any) []byte {
	var fields map[string]any
	if json.Unmarshal(object, &fields) != nil {
		return object
	}
	fields[name] = value
	out, _ := json.Marshal(fields) // of what was JSON before
	return out
}

// checkForm refuses the forms of a JWS that RFC 8555, section 6.2, forbids and that smallstep accepts.
func (r *request) checkForm(jws *jose.JSONWebSignature) error {
	if !bytes.HasPrefix(bytes.TrimSpace(r.body), []byte("{")) || bytes.Contains(r.body, []byte(`"signatures"`)) {
		return problem(acme.ErrorMalformedType, 0, "the JWS must use the flattened JSON serialization")
	}
	if _, unencoded := jws.Signatures[0].Protected.ExtraHeaders["b64"]; unencoded {
		return problem(acme.ErrorMalformedType, 0, "the JWS must not use the \"b64\" header")
	}
	return nil
}

// Middleware replaces the linker's own, which would ask smallstep's authority for the provisioner.
func (r *request) Middleware(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		next.ServeHTTP(w, req.WithContext(acme.NewProvisionerContext(req.Context(), r.provisioner)))
	})
}

// verified notes which client has signed the request, and returns the payload. smallstep's middleware has put both into
// the context.
func (r *request) verified(ctx context.Context) (payload []byte, err error) {
	acc, _ := ctx.Value(acmeapi.ContextKey("acc")).(*acme.Account)
	jws, _ := ctx.Value(acmeapi.ContextKey("jws")).(*jose.JSONWebSignature)
	if acc == nil || jws == nil || ctx.Value(acmeapi.ContextKey("payload")) == nil {
		return nil, r.problemOf(errors.New("the request's signature was not verified"), acme.ErrorMalformedType)
	}
	r.account, r.client = splitAccountID(acc.ID)
	return jws.UnsafePayloadWithoutVerification(), nil
}
