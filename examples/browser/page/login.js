// Replace this file with the login of your application.

let session;

// The user and the token come from the same response, so they always belong together. If your API
// takes a cookie instead of a token, another tab can replace the cookie at any time. Then also send
// the user's id in a header, and let the server answer 401 if it differs.
export async function credentials({ refresh }) {
  if (refresh || !session) {
    const response = await fetch("/session", { signal: AbortSignal.timeout(10_000) });
    if (response.status === 401) return {};
    if (!response.ok) throw new Error(`The session cannot be read: ${response.status}`);
    session = await response.json();
  }
  return { user: session.user, headers: { Authorization: `Bearer ${session.token}` } };
}

// An empty name logs out.
export function logIn(name) {
  document.cookie = `shop_user=${name}; SameSite=Strict`;
}
