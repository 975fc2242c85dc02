// A PKCS#11 module that is SoftHSM's but for AES-GCM: it makes its own nonce, and tells it as HSMs do that must.
// -DMODULE names SoftHSM's, -DTELLS how the nonce is told; see hsmtest.OwnNonce. For one session at a time.
#include <dlfcn.h>
#include <string.h>
#include <sys/random.h>
#include "pkcs11go.h"

enum { written, appended, prepended, silent, zeros };

static CK_FUNCTION_LIST list;
static CK_FUNCTION_LIST_PTR real;
static CK_BYTE nonce[16];
static CK_ULONG length;
static CK_BYTE_PTR buffer; // the caller's, for the nonce
static int encrypting;

static CK_RV encryptInit(CK_SESSION_HANDLE session, CK_MECHANISM_PTR m, CK_OBJECT_HANDLE key) {
	encrypting = m->mechanism == CKM_AES_GCM;
	if (!encrypting) return real->C_EncryptInit(session, m, key);
	CK_GCM_PARAMS p = *(CK_GCM_PARAMS *)m->pParameter;
	CK_BYTE any = 0;
	for (CK_ULONG i = 0; i < p.ulIvLen; i++) any |= p.pIv[i];
	// As CloudHSM does, and a Luna of some releases.
	if ((TELLS == written || TELLS == zeros) && (any || p.ulIvLen != 12)) return CKR_MECHANISM_PARAM_INVALID;
	if (TELLS == prepended && p.ulIvLen != 0) return CKR_ARGUMENTS_BAD;
	length = TELLS == appended ? 16 : 12;
	if (getrandom(nonce, length, 0) != (ssize_t)length) return CKR_GENERAL_ERROR;
	if (TELLS == zeros) memset(nonce, 0, length);
	buffer = p.pIv;
	p.pIv = nonce, p.ulIvLen = length, p.ulIvBits = 8 * length;
	CK_MECHANISM own = {CKM_AES_GCM, &p, sizeof p};
	return real->C_EncryptInit(session, &own, key);
}

static CK_RV encrypt(CK_SESSION_HANDLE session, CK_BYTE_PTR in, CK_ULONG n, CK_BYTE_PTR out, CK_ULONG_PTR outLen) {
	CK_ULONG more = encrypting && (TELLS == appended || TELLS == prepended) ? length : 0;
	CK_BYTE_PTR body = out && TELLS == prepended ? out + more : out;
	if (out) *outLen -= more;
	CK_RV rv = real->C_Encrypt(session, in, n, body, outLen);
	if (rv != CKR_OK) return rv;
	if (out && more) memcpy(TELLS == prepended ? out : out + *outLen, nonce, more);
	if (out && encrypting && TELLS == written) memcpy(buffer, nonce, length);
	*outLen += more;
	return CKR_OK;
}

CK_RV C_GetFunctionList(CK_FUNCTION_LIST_PTR_PTR out) {
	void *module = dlopen(MODULE, RTLD_NOW);
	CK_C_GetFunctionList get = module ? (CK_C_GetFunctionList)dlsym(module, "C_GetFunctionList") : NULL;
	if (!get || get(&real) != CKR_OK) return CKR_GENERAL_ERROR;
	list = *real;
	list.C_EncryptInit = encryptInit;
	list.C_Encrypt = encrypt;
	*out = &list;
	return CKR_OK;
}
