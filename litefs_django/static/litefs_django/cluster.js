'use strict';
{
    const INTERVAL = 2000; // milliseconds between a response and the next request
    const MAX_AGE = 6000; // milliseconds; an older state is not shown as healthy
    const TIMEOUT = 30000; // milliseconds; the server asks the other nodes for up to 5 s
    const cluster = document.getElementById('litefs-cluster');
    const warning = document.getElementById('litefs-not-updated');
    // The time of the request, since the nodes may have answered long before the response arrived.
    let askedAt = performance.timeOrigin;
    let hasFailed = false;

    // Change only what differs, so that the focus stays and screen readers announce only changes.
    const update = function(old, latest) {
        if (old.isEqualNode(latest)) {
            return;
        }
        const children = [...latest.childNodes];
        const isSameElement = old.cloneNode(false).isEqualNode(latest.cloneNode(false));
        if (isSameElement && old.childNodes.length === children.length) {
            [...old.childNodes].forEach((child, index) => update(child, children[index]));
        } else {
            old.replaceWith(latest);
        }
    };

    const showAge = function() {
        const age = Date.now() - askedAt;
        const isOld = hasFailed || age > MAX_AGE;
        cluster.parentElement.classList.toggle('litefs-old', isOld);
        // The check of a node that is down is slow. Its problems stay visible, and need no warning.
        warning.hidden = !(hasFailed || (isOld && cluster.querySelector('.success')));
        document.getElementById('litefs-age')?.replaceChildren(`, ${Math.floor(age / 1000)} s ago`);
    };

    const fetchStatus = async function() {
        const began = Date.now();
        const response = await fetch('?status', {signal: AbortSignal.timeout(TIMEOUT)});
        const page = new DOMParser().parseFromString(await response.text(), 'text/html');
        // Fails on the login page and on error pages, which do not have this element.
        update(cluster, page.getElementById(cluster.id));
        askedAt = began;
    };

    const run = async function() {
        for (;;) {
            if (document.hidden) {
                await new Promise(resolve => document.addEventListener('visibilitychange', resolve, {once: true}));
            }
            hasFailed = await fetchStatus().then(() => false, () => true);
            showAge();
            await new Promise(resolve => setTimeout(resolve, INTERVAL));
        }
    };

    setInterval(showAge, 250);
    document.addEventListener('visibilitychange', showAge); // timers are slow in a hidden tab
    run();
}
