package identity

import "fmt"

// CheckAudiences checks the number and the lengths of the audiences that a JWT-SVID is requested for. It needs at least
// one (JWT-SVID section 3.2). The error wraps ErrInvalid.
func CheckAudiences(audiences ...string) error {
	if len(audiences) == 0 {
		return errNoAudience
	}
	if len(audiences) > MaxAudiences {
		return fmt.Errorf("%w: too many audiences (%d, the limit is %d)", ErrInvalid, len(audiences), MaxAudiences)
	}

	for _, a := range audiences {
		if a == "" {
			return errNoAudience
		}
		if len(a) > MaxAudienceBytes {
			return fmt.Errorf("%w: the audience is too long (%d bytes, the limit is %d)",
				ErrInvalid, len(a), MaxAudienceBytes)
		}
	}
	return nil
}

var errNoAudience = fmt.Errorf("%w: the audience is empty. Name the service that will receive the token", ErrInvalid)
