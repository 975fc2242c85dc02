package acmeport

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"github.com/go-jose/go-jose/v4"
	"github.com/smallstep/certificates/acme"
	acmeapi "github.com/smallstep/certificates/acme/api"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/redact"
	"countersign.io/countersign/server/calls/rpc"
)

// problem returns a problem document (RFC 8555, section 6.7). Status 0 stands for the type's usual one.
func problem(t acme.ProblemType, status int, format string, args ...any) *acme.Error {
	e := acme.NewError(t, format, args...)
	if e.Detail = e.Err.Error(); status != 0 {
		e.Status = status
	}
	return e
}

// problemOf converts an error of the cluster. invalid is the type for identity.ErrInvalid.
func (r *request) problemOf(err error, invalid acme.ProblemType) *acme.Error {
	switch {
	case errors.Is(err, identity.ErrInvalid):
		return problem(invalid, 0, "%v", err)
	case errors.Is(err, identity.ErrDenied), errors.Is(err, identity.ErrNotFound):
		return problem(acme.ErrorUnauthorizedType, http.StatusForbidden, "%v", err)
	case errors.Is(err, identity.ErrExhausted):
		r.header.Set("Retry-After", "10")
		return problem(acme.ErrorRateLimitedType, http.StatusTooManyRequests, "%v", err)
	}
	r.fault = true
	if rpc.NoLeader(err) || errors.Is(err, context.Canceled) {
		r.header.Set("Retry-After", "1")
		r.cfg.Log.Debug("an ACME request cannot be served now", "error", err)
		return problem(acme.ErrorServerInternalType, http.StatusServiceUnavailable,
			"CA member %s is temporarily unable to serve this request. Try again, and if the error persists, ask an "+
				"admin to run \"countersign check\"", r.cfg.Member)
	}
	r.cfg.Log.Error("an ACME request failed", "error", err)
	return problem(acme.ErrorServerInternalType, 0, "internal error. See the log of member %s", r.cfg.Member)
}

// explain corrects a problem before smallstep sends it, and reports it. The library sends only a general sentence for
// each type, takes some bad input for its own fault, and has other types and statuses than RFC 8555 for some.
func (r *request) explain(_ http.ResponseWriter, req *http.Request, err error) {
	e, ok := errors.AsType[*acme.Error](err)
	if !ok || r.takesOver(req, e) {
		return
	}
	_, algorithm := errors.AsType[*jose.ErrUnexpectedSignatureAlgorithm](e.Err)
	switch {
	case r.fault:
	case says(e, "expected content-type"):
		*e = *problem(acme.ErrorMalformedType, http.StatusUnsupportedMediaType,
			"the Content-Type must be application/jose+json")
	case algorithm, isOf(e, acme.ErrorBadSignatureAlgorithmType):
		*e, r.algorithms = *problem(acme.ErrorBadSignatureAlgorithmType, 0,
			"unsupported signature algorithm. Use one of %s",
			strings.Join(algorithmNames(), ", ")), true
	case says(e, "url header in JWS"):
		*e = *problem(acme.ErrorUnauthorizedType, 0, "%s", e.Error())
	case says(e, "rsa keys must be at least"):
		*e = *problem(acme.ErrorBadPublicKeyType, 0, "%s", e.Error())
	case says(e, "contact cannot be empty"):
		*e = *invalidContact("a contact must not be empty")
	case says(e, "error verifying jws") && r.keyChanged(req.Context()):
		// The key was changed at another member a moment ago. Every client repeats a request after this type.
		*e = *problem(acme.ErrorBadNonceType, 0, "this server had not yet seen the account's key change. Retry with "+
			"the new nonce")
	case e.Status == http.StatusInternalServerError && r.keyID != "":
		*e = *problem(acme.ErrorUnauthorizedType, 0, "the external account binding is not signed with the correct "+
			"HMAC key")
	case e.Status == http.StatusInternalServerError && r.path == joinPath:
		*e = *problem(acme.ErrorMalformedType, 0, "%s", e.Error())
	case e.Status == http.StatusInternalServerError:
		*e = *r.problemOf(e, acme.ErrorMalformedType)
	case e.Err != nil && !strings.Contains(e.Err.Error(), e.Detail): // not one of this package's
		e.Detail = e.Err.Error()
	}
	r.report(e)
}

func isOf(e *acme.Error, t acme.ProblemType) bool { return strings.HasSuffix(e.Type, ":"+t.String()) }

// says recognizes a problem of smallstep, which has no other mark. TestRFC8555 fails if the text changes.
func says(e *acme.Error, start string) bool { return strings.HasPrefix(e.Error(), start) }

// keyChanged reports whether the client that a request names has another key than this member has tried.
func (r *request) keyChanged(ctx context.Context) bool {
	acc, ok := ctx.Value(acmeapi.ContextKey("acc")).(*acme.Account)
	if !ok {
		return false
	}
	account, client := splitAccountID(acc.ID)
	return r.cfg.Accounts.KeyChanged(ctx, account, client, r.thumbprint)
}

// maxDetail bounds the text of a problem.
const maxDetail = 1024

// report takes credentials out of a problem, which may repeat what the client has sent. It then counts and audits the
// problem, except for those that every client meets in normal use.
func (r *request) report(e *acme.Error) {
	e.Detail = redact.String(e.Detail)
	e.Detail = e.Detail[:min(len(e.Detail), maxDetail)]
	kind := e.Type[strings.LastIndex(e.Type, ":")+1:]
	if kind == acme.ErrorBadNonceType.String() || r.account == "" && e.Status == http.StatusNotFound {
		return
	}
	r.refused.Add(1)
	reason := identity.ErrDenied
	if r.fault {
		reason = identity.ErrUnavailable
	}
	r.cfg.Accounts.Refused(r.ctx, r.account, r.client, fmt.Errorf("%w: %s: %s", reason, kind, e.Detail))
}

func invalidContact(format string, args ...any) *acme.Error {
	e := problem(acme.ErrorInvalidContactType, 0, format, args...)
	e.Type = "urn:ietf:params:acme:error:invalidContact" // smallstep gives it another type's name
	return e
}
