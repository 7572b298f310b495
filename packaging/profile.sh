# Members who log in on this machine get the `sync` that also stores their changes in the grid's volumes.
if [ -x /opt/xtreemos/overrides/sync ] && [ "$(id -u)" -ge 1879048192 ]; then
	PATH=/opt/xtreemos/overrides:$PATH
fi
