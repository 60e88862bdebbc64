# Settings and functions that the scripts in this folder share.

export CI=true                # a missing browser or network namespace fails a test instead of skipping it
export STRICT_WARNINGS=true   # any warning fails a test, even another library's deprecation
unset PYTHONDONTWRITEBYTECODE # hundreds of processes import the same modules

python_version=$(<.python-version) # the newest Python for which onnxruntime, TenSEAL, Ray and h5py have wheels

# Makes an environment that sees the packages of .venv. What is installed in it leaves .venv unchanged.
# The link keeps those packages inside the environment. Ray's workers would otherwise prefer them, as the user's code.
make_overlay() { # PYTHON FOLDER
  local packages
  packages=$(echo .venv/lib/python*/site-packages)
  rm -rf "$2" && "$1" -m venv --without-pip "$2" && ln -s "$PWD/$packages" "$2/site-packages" &&
    echo "import site; site.addsitedir('$PWD/$2/site-packages')" >"$2/${packages#.venv/}/all.pth"
}
